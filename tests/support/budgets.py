"""Gives a running node a small budget for calls, and reads what its calls hold."""

from gossip_grpc import Node
from gossip_grpc.node.memory_budget import Use


def limit_calls(node: Node, size: int) -> None:
    """Replace the part for calls, as if the node's container had been resized."""
    budget = node.running.budget
    budget.division = budget.division._replace(calls=size)
    budget.measure(0.0)
    for callback in budget.on_resize:
        callback()


def count_held_bytes(node: Node) -> int:
    """Return the bytes that open calls hold, without their responses."""
    held = node.running.budget.held
    return sum(held) - held[Use.RESPONSES]
