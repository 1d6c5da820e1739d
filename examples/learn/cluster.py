"""Runs the nodes of one step as processes, for experiment.py."""

import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import grpc
from step0 import pb, services

TIMEOUT = 120.0


class Process:
    """One running node, and a client of it."""

    def __init__(self, program: Path, address: str, *arguments: str) -> None:
        self.address = address
        self._process = subprocess.Popen([sys.executable, program, address, *arguments])
        self._channel = grpc.insecure_channel(address, [("grpc.max_reconnect_backoff_ms", 200)])
        self._stub = services.NodeStub(self._channel)

    def add_visit(self) -> None:
        self._stub.Add(pb.Empty(), timeout=TIMEOUT)

    def put(self, key: str, value: str) -> None:
        self._stub.Put(pb.Entry(key=key, value=value), timeout=TIMEOUT)

    def read_state(self) -> Any:
        return self._stub.GetState(pb.Empty(), timeout=TIMEOUT, wait_for_ready=True)

    def wait_started(self) -> None:
        ready = grpc.channel_ready_future(self._channel)
        wait_until(lambda: ready.done() or self._process.poll() is not None)
        if not ready.done():
            sys.exit(f"the node at {self.address} has not started")

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()
        self._channel.close()


def find_addresses(count: int) -> list[str]:
    with ExitStack() as stack:
        listeners = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return [f"127.0.0.1:{listener.getsockname()[1]}" for listener in listeners]


@contextmanager
def start_nodes(program: Path, commands: list[list[str]]) -> Iterator[list[Process]]:
    """Start a node for each command line, and wait until all respond."""
    with ExitStack() as stack:
        nodes = [Process(program, *command) for command in commands]
        for node in nodes:
            stack.callback(node.kill)
        for node in nodes:
            node.wait_started()
        yield nodes


def connect_all(count: int, *options: str) -> list[list[str]]:
    """Return the command lines of nodes that all know each other."""
    addresses = find_addresses(count)
    return [[address, *addresses, *options] for address in addresses]


def wait_until(condition: Callable[[], object], seconds: float = TIMEOUT) -> bool:
    """Return whether the condition has become true in time."""
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(0.02)
    return True
