"""Lets the concurrent linearizable reads at one node share one call, which costs far more than a key.

1. **A read joins only a call that has not been sent.** So the deciding member reads at an instant between the start and
   the end of each of them.
2. A call is sent at once if no other one is in flight. Otherwise it briefly collects reads until that has ended.
3. A shared call gets half of its reads' time. If it fails, each read makes a call of its own, because the cause may
   concern only one.
"""

from collections.abc import Collection
from dataclasses import dataclass, field
from math import inf

from gossip_grpc.core.model.atomic_batches import MAX_ATOMIC_KEYS

MAX_DELAY = 0.02
"""Seconds for which reads collect behind an earlier call that has no response yet."""


@dataclass(slots=True, eq=False)
class SharedCall[R]:
    """One call for several reads, which are in the driver's own form.

    Attributes:
        send_by: when it stops collecting reads.
        deadline: when it must end.
    """

    send_by: float
    deadline: float = inf
    keys: set[str] = field(default_factory=set)
    reads: list[R] = field(default_factory=list)


class SharedReads[R]:
    """The reads of one node's clients. Call `take_due` after each other method, and at `deadline`."""

    def __init__(self) -> None:
        self._unsent: list[SharedCall[R]] = []
        self._sent: dict[SharedCall[R], None] = {}

    @property
    def deadline(self) -> float:
        """When the next call is due although no other one has ended."""
        return self._unsent[0].send_by if self._unsent else inf

    def add_read(self, read: R, keys: Collection[str], deadline: float, now: float) -> None:
        """Let a read join a call."""
        if (call := self.find_open_call()) is None or len(call.keys) + len(keys) > MAX_ATOMIC_KEYS:
            self._unsent.append(call := SharedCall(now + MAX_DELAY))
        call.keys.update(keys)
        call.reads.append(read)
        call.deadline = min(call.deadline, (now + deadline) / 2)

    def find_open_call(self) -> SharedCall[R] | None:
        """Return the call that a new read may join (rule 1)."""
        return self._unsent[-1] if self._unsent else None

    def take_due(self, now: float) -> list[SharedCall[R]]:
        """Return the calls that the driver must send now. It reports the end of each."""
        if self._sent and now < self.deadline:
            return []
        due, self._unsent = self._unsent, []
        self._sent.update(dict.fromkeys(due))
        return due

    def on_call_end(self, call: SharedCall[R]) -> None:
        """Record that a call has succeeded or failed."""
        del self._sent[call]
