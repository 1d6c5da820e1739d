"""Explains a lost majority, in the same words for `status`, `health`, the log and the callers of `has_turn`."""

from __future__ import annotations

from gossip_grpc.core.engine import Engine

MAX_NAMED_VOTERS = 10
"""Maximum voters named in one phrase, which must fit into gRPC metadata."""


def describe_lost_majority(engine: Engine) -> str:
    """Which voters the node lacks and what to do, to follow "the node". Empty if it reaches a majority of them."""
    if engine.sync_state.has_quorum or not engine.sync_state.has_synced:
        return ""
    absent = engine.view.quorum.list_absent_voters()
    if not absent:
        return "has no majority, because no running member is a voter; start a node with voter = on"
    names = ", ".join(absent[:MAX_NAMED_VOTERS]) + ", ..." * (len(absent) > MAX_NAMED_VOTERS)
    return (
        f"has no majority without the absent voters ({names}); restart them, or if they are permanently gone, run "
        "`gossip-grpc members forget --absent`"
    )


def describe_majority_problem(engine: Engine) -> str:
    """Why jobs that need a majority must not run, to follow "the node". Empty if they may.

    A backlog does not stop them, or one member whose writes do not get out would stop the jobs of the whole cluster.
    """
    state = engine.sync_state
    return describe_lost_majority(engine) or ("" if state.overdue_peer else state.problem)
