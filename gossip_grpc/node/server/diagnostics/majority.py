"""Explains a lost majority, in the same words for `status`, `health` and the log."""

import asyncio

from gossip_grpc.core.engine import Engine
from gossip_grpc.core.liveness.sync_state import SyncState
from gossip_grpc.node.server.diagnostics.absent import describe_down_voters
from gossip_grpc.process.runtime.logs import get_logger

WARNING_DELAY = 3.0
"""Seconds without a majority before a warning. Nodes that start together lack one briefly."""

MAX_NAMED_MEMBERS = 10
"""Maximum members named in one phrase, which must fit into gRPC metadata."""


def describe_lost_majority(engine: Engine) -> str:
    """Which counted members the node lacks and what to do, to follow "the node". Empty if it has the majority."""
    if engine.sync_state.has_quorum or not engine.sync_state.has_synced:
        return ""
    absent = engine.view.quorum.list_absent_voters()
    if not absent:
        return "has no majority, because no running member is counted; start a node with voter = on"
    names = ", ".join(absent[:MAX_NAMED_MEMBERS]) + (", ..." if len(absent) > MAX_NAMED_MEMBERS else "")
    own = engine.view.membership.own_member()
    # After a long outage, a branch has reaped the counted members, and no longer knows their site.
    if (own is not None and own.is_branch) or all(map(engine.view.membership.is_remote, absent)):
        return f"has no majority without the absent members ({names}) at other sites; check them, and the links to them"
    return (
        f"has no majority without the absent members ({names}); restart them, or if they are permanently gone, run "
        "`gossip-grpc members forget --absent`"
    )


def describe_lost_votes(engine: Engine) -> str:
    """Like `describe_lost_majority`, but also if only the site's conditional writes lack their majority."""
    if problem := describe_lost_majority(engine):
        return ", and ".join(filter(None, (problem, describe_down_voters(engine))))
    rules = engine.conditions.rules
    if not (engine.ready and rules.voters.clock and (missing := rules.list_missing_voters())):
        return ""
    if down := describe_down_voters(engine):
        return f"rejects conditional writes and locks, because {down}"
    names = ", ".join(missing[:MAX_NAMED_MEMBERS]) + (", ..." if len(missing) > MAX_NAMED_MEMBERS else "")
    return f"rejects conditional writes, because its site lacks the votes of {names}; see `gossip-grpc status`"


def describe_majority_problem(engine: Engine) -> str:
    """Why jobs that need a majority must not run, to follow "the node". Empty if they may.

    A backlog does not stop them, or one member whose writes do not get out would stop the jobs of the whole cluster.
    """
    state = engine.sync_state
    return describe_lost_majority(engine) or ("" if state.overdue_peer else state.problem)


class MajorityLog:
    """Logs the loss and the return of a node's majority."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._log = get_logger(node_id=engine.store.origin.node_id)
        self._timer: asyncio.TimerHandle | None = None
        self._has_warned = False

    def on_sync_change(self, _: SyncState, new: SyncState) -> None:
        if new.has_quorum:
            self.cancel_warning()
            if self._has_warned:
                self._has_warned = False
                self._log.info("node has a majority again")
        elif new.has_synced and self._timer is None:
            # unsupervised: it only logs, and is cancelled when the node stops
            self._timer = asyncio.get_running_loop().call_later(WARNING_DELAY, self._log_warning)

    def cancel_warning(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _log_warning(self) -> None:
        self._has_warned = True
        self._log.warning("node has no majority", problem=describe_lost_majority(self._engine))
