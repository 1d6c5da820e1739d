"""The handover of `leave --wait`, and the rule for when a member may confirm a copy.

A *retirement* has two rounds, each of which waits until another member holds all that the node held at its start.

| round | the node                                    | ends                                                      |
| ----- | ------------------------------------------- | --------------------------------------------------------- |
| bulk  | serves as usual                             | with a confirmation, and the final round starts           |
| final | rejects writes, and confirms no more copies | with a confirmation, and the node leaves                  |

The bulk round starts again after `FINAL_ROUND_TIMEOUT`, or as soon as the members that confirmed it have gone. A
voter stays if the site's conditional writes would stop without it, because a retired disk never votes again. So each
round also waits for a majority of the voters that stay, since the failure detector may not have noticed a crash yet.

Two nodes in their final rounds must not rely on each other, nor block each other. So the one with the greater ID
returns to its bulk round, which discards its confirmations, and then confirms the other's data.
"""

from gossip_grpc.core.conditions.decider import join_names
from gossip_grpc.core.copies.waits import (
    Copy,
    CopyAnswer,
    CopyQuery,
    CopyWait,
    Durability,
    WantedCopies,
    list_all_writes,
)
from gossip_grpc.core.engine import Engine
from gossip_grpc.errors import LocalError, NotReadyError, Reason

FINAL_ROUND_TIMEOUT = 10.0
"""The most seconds for which a retiring node rejects writes at a time. It allows for one query that times out."""


class Retirement:
    """One call of `leave --wait`. `Waiting` documents the methods, and `advance` is an input of the engine.

    Attributes:
        started_at: the time of the call.
        is_final: whether the final round is in progress.
    """

    def __init__(self, engine: Engine, now: float, deadline: float, *, has_disk: bool) -> None:
        self.started_at = now
        self.is_final = False
        self._engine = engine
        self._deadline = deadline
        self._has_disk = has_disk
        self._heirs: set[str] = set()  # the members that confirmed the bulk round
        self.start_round(now, is_final=False)

    @property
    def queries(self) -> dict[str, CopyQuery]:  # noqa: D102  see `Waiting`
        return self._wait.queries

    @property
    def wake_at(self) -> float:  # noqa: D102  see `Waiting`
        return min(self._wait.wake_at, self._round_end)

    def advance(self, now: float) -> list[Copy] | None:
        """Return the copies when the node may leave. It must begin to leave before the next input of its engine."""
        if self._wait.counted:
            self._check_voters(now)
        if now >= self._round_end:
            self.start_round(now, is_final=False)
        copies = self._wait.advance(now)
        if copies is None and self.is_final and self._heirs.isdisjoint(self._engine.membership.directory.peers()):
            self.start_round(now, is_final=False)
            copies = self._wait.advance(now)
        if copies is None:
            return None
        if self.is_final and self._was_deciding:
            self.start_round(now, is_final=True)
            return self._wait.advance(now)
        if self.is_final:
            self._engine.lifecycle.member = self._engine.lifecycle.member._replace(is_final=True, is_retired=True)
            return copies
        if self._engine.writes.is_retiring:
            raise NotReadyError("another call is already handing over this node's data", reason=Reason.STOPPING)
        self._heirs = self._wait.counted
        self.start_round(now, is_final=True)
        return self._wait.advance(now)

    def _check_voters(self, now: float) -> None:
        """Raise LocalError if the voters that stay are no majority: too few run, or have responded by the deadline."""
        rules = self._engine.conditions.rules
        if others := rules.list_left_without_voters():
            raise LocalError(
                f"the node keeps running, because it is the last voter of its site, and {join_names(others)} would "
                "reject conditional writes without it. First give this node and the new voters an initial_voters that "
                "names them, and reload it. To close the site, remove its other members first",
                reason=Reason.MEMBER_UNREACHABLE,
            )
        present = self._wait.copies if now >= self._deadline else rules.view.running
        if absent := rules.list_needed_for_retirement(present):
            raise LocalError(
                "the node keeps running, because its site would lose the majority of its voters while "
                f"{', '.join(absent)} cannot vote. First start each, or run `gossip-grpc members forget NODE` for one "
                "that is permanently lost",
                reason=Reason.MEMBER_UNREACHABLE,
            )

    def on_answer(self, query: CopyQuery, answer: CopyAnswer, now: float) -> None:  # noqa: D102  see `Waiting`
        self._wait.on_answer(query, answer, now)

    def start_round(self, now: float, *, is_final: bool) -> None:
        """Discard the confirmations so far, and wait for all that the node holds now."""
        self.set_final(is_final=is_final)
        self._round_end = now + FINAL_ROUND_TIMEOUT if is_final else float("inf")
        wanted = WantedCopies(durability=Durability.DISK if self._has_disk else Durability.UNSPECIFIED)
        # A group of conditional writes that is in flight now enters the store later, and needs another round.
        self._was_deciding = bool(self._engine.conditions.groups.proposed)
        writes = list_all_writes(self._engine, now)
        self._wait = CopyWait(
            self._engine,
            writes,
            wanted,
            self._deadline,
            has_disk=self._has_disk,
            is_handover=True,
            list_awaited=self._engine.conditions.rules.list_needed_for_retirement,
        )

    def set_final(self, *, is_final: bool) -> None:
        """Make the node reject writes, or accept them again if this retirement has stopped them."""
        if is_final != self.is_final:
            self.is_final = self._engine.writes.is_retiring = is_final


class Retirements:
    """The retirements in progress at one node, which decide whether it counts as a copy."""

    def __init__(self, engine: Engine, *, has_disk: bool) -> None:
        self._engine = engine
        self._has_disk = has_disk
        self._running: list[Retirement] = []

    def start(self, now: float, deadline: float) -> Retirement:
        """Start a retirement, which the driver must `end` however it turns out. This is an input of the engine."""
        self._running.append(Retirement(self._engine, now, deadline, has_disk=self._has_disk))
        return self._running[-1]

    def end(self, retirement: Retirement) -> None:
        """End a retirement. The node accepts writes again, unless it leaves."""
        retirement.set_final(is_final=False)
        self._running.remove(retirement)

    def may_confirm(self, asked_by: str, now: float, *, is_handover: bool = False) -> bool:
        """Whether this node may tell a member that it holds some writes. This is an input of the engine.

        Ask last, after any wait for the writes or the disk, because a final round may begin meanwhile.
        """
        engine = self._engine
        if engine.leaving or not engine.ready:
            return False
        for retirement in self._running:
            if retirement.is_final and is_handover and asked_by < engine.store.origin.node_id:
                retirement.start_round(now, is_final=False)
        return not engine.writes.is_retiring

    def describe(self, now: float) -> list[str]:
        """Describe the oldest retirement for `status`, if there is one."""
        member = "another member with a disk" if self._has_disk else "another member"
        writes = "rejects writes for the last confirmation" if self._engine.writes.is_retiring else "accepts writes"
        return [
            f"This node is about to leave: `leave --wait` has waited {now - oldest.started_at:,.0f} s for {member} to "
            f"confirm its data. Meanwhile the node {writes}."
            for oldest in self._running[:1]
        ]
