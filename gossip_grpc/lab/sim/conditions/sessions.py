"""The clients of Consul's sessions, and their checks. The rules are those of core/conditions/owners.py.

| check    | invariant                                                                                              |
| -------- | ------------------------------------------------------------------------------------------------------ |
| `owners` | no two sessions rely on one key, and no fenced write succeeds after a later session has got the key    |
| `owners` | no session ends, or loses a key, while its client relies on it (rule 3)                                |
| `owners` | no node ever shows a session as ended while it has one of its bindings, or a key to delete (rule 4)    |
| `owners` | a key that ends with its session stays free for the lock delay (rule 5)                                |
| `owners` | an index never falls, and stands for one value and one session (rule 6)                                |
| `owners` | a session that its client has left leaves no hold behind                                               |
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import combinations

from gossip_grpc.core.conditions.changes import Change, Conflict, Decision
from gossip_grpc.core.conditions.locks import Hold, LockAction, LockRequest, list_holds
from gossip_grpc.core.conditions.owners import OWNER, OWNER_FOLDER, Terms, encode_terms, find_bindings
from gossip_grpc.core.conditions.steps import KeyState, KeyStep
from gossip_grpc.core.model.limits import LOCK_PREFIX
from gossip_grpc.core.model.records import Kind, value_of
from gossip_grpc.lab.sim.conditions.calls import Outcome, Request
from gossip_grpc.lab.sim.conditions.locks import RESULT_SUFFIX, RETRY_DELAY, TRUSTED_SHARE, WAIT_SECONDS, Call
from gossip_grpc.lab.sim.host import SimulatedHost
from gossip_grpc.lab.sim.world import World

TTL, LONG_TTL, DELAY = 3.0, 600.0, 1.0
"""Seconds."""

CLEANUP_SECONDS = 45.0
"""After this long, the holds of a session that its client has left must be gone."""

RELEASE, ABANDON, LONG = "release", "abandon", "long"
"""A client releases its keys before it destroys its session; just stops; or relies on `LONG_TTL` without renewals."""


@dataclass(eq=False)
class _Client:
    """A client, which relies on its session until `deadline`, and on its two keys from `granted_at`."""

    node: str
    key: str
    name: str
    seconds: float
    deletes: bool
    option: str
    begun_at: float
    deadline: float = 0.0
    granted_at: float = 0.0
    wrote_at: float = 0.0

    @property
    def keys(self) -> tuple[str, str]:
        return f"{self.key}-first{RESULT_SUFFIX}", f"{self.key}-second{RESULT_SUFFIX}"

    @property
    def ttl(self) -> float:
        return LONG_TTL if self.option == LONG else TTL

    def build_call(self, action: LockAction) -> Change:
        terms = encode_terms(Terms(self.node, deletes=self.deletes, delay=round(1000 * DELAY)))
        hold = Hold(0, round(1000 * self.ttl), OWNER, value=terms)
        return Change([], [], [], locks=(LockRequest(self.name, action, hold),))

    def build_steps(self, verb: str) -> Change:
        return Change([], [], [], steps=tuple(KeyStep(verb, key, self.name, owner=self.name) for key in self.keys))

    def __str__(self) -> str:
        return f"owners: the session of {self.key} at {self.node} and {self.begun_at:g} s"


class SessionWorkload:
    """The clients of sessions in a world."""

    def __init__(self, world: World, call: Call) -> None:
        self._world = world
        self._make_call = call
        self._clients: list[_Client] = []
        self._reads: list[tuple[float, float, KeyState]] = []  # with the times of the call and of its response
        self._versions: dict[str, int] = {}
        self._violations: dict[str, None] = {}

    def list_holds(self) -> list[tuple[str, float, float]]:
        """Return the node of each client that has got its keys, and the period in which it has relied on them."""
        return [(one.node, one.granted_at, one.deadline) for one in self._list_holders()]

    def _list_holders(self) -> list[_Client]:
        held = (one for one in self._clients if 0 < one.granted_at < one.deadline)
        return sorted(held, key=lambda one: one.granted_at)

    def begin_session(self, node: str, key: str, seconds: float, deletes: bool, option: str) -> None:
        """Let a client create a session, wait for its keys, and hold them for some seconds."""
        world = self._world
        if not self._clients:
            world.after_input.append(self._check_ends)
        name = f"{key}/{OWNER_FOLDER}{len(self._clients)}"
        self._clients.append(client := _Client(node, key, name, seconds, deletes, option, world.now))

        def on_outcome(outcome: Outcome) -> None:
            if isinstance(outcome, Decision):
                client.deadline = client.begun_at + TRUSTED_SHARE * client.ttl
                self._later(client.ttl / 3, self._renew, client)
                self._acquire(client)

        self._call(client, client.build_call(LockAction.ACQUIRE), on_outcome)

    def _call(self, client: _Client, change: Change, on_outcome: Callable[[Outcome], None] = lambda _: None) -> None:
        self._make_call(client.node, Request(change), on_outcome)

    def _later(self, seconds: float, act: Callable[[_Client], None], client: _Client) -> None:
        self._world.at(self._world.now + seconds, partial(act, client))

    def _renew(self, client: _Client) -> None:
        world, sent_at = self._world, self._world.now

        def on_outcome(outcome: Outcome) -> None:
            if world.now >= client.deadline:  # a loss is final
                return
            if isinstance(outcome, Conflict):
                self._violations[f"{client} has ended before {world.now:.3f} s"] = None
            elif isinstance(outcome, Decision):
                client.deadline = sent_at + TRUSTED_SHARE * TTL
            self._later(TTL / 3 if isinstance(outcome, Decision) else RETRY_DELAY, self._renew, client)

        if sent_at < client.deadline and client.option != LONG:
            self._call(client, client.build_call(LockAction.RENEW), on_outcome)

    def _acquire(self, client: _Client) -> None:
        world = self._world

        def on_outcome(outcome: Outcome) -> None:
            self._read(client)
            if isinstance(outcome, Decision) and not outcome.is_conflict:
                client.granted_at = world.now
                self._write(client)
                self._later(client.seconds, self._finish, client)
            else:
                is_waiting = world.now < min(client.begun_at + WAIT_SECONDS, client.deadline)
                self._later(RETRY_DELAY, self._acquire if is_waiting else self._finish, client)

        self._call(client, client.build_steps("lock"), on_outcome)

    def _write(self, client: _Client) -> None:
        """Write behind a fence, once a second. The last write is that of a client which was paused."""
        world, sent_at = self._world, self._world.now

        def on_outcome(outcome: Outcome) -> None:
            if isinstance(outcome, Decision) and not outcome.is_conflict:
                client.wrote_at = max(client.wrote_at, sent_at)
            elif isinstance(outcome, Decision) and world.now < client.deadline:
                self._violations[f"{client} has lost a key before {world.now:.3f} s"] = None

        steps = *client.build_steps("check-session").steps, KeyStep("set", client.key + RESULT_SUFFIX, client.name)
        self._call(client, Change([], [], [], steps=steps), on_outcome)
        if sent_at < client.deadline and client.option != LONG:
            self._later(1.0, self._write, client)

    def _read(self, client: _Client) -> None:
        sent_at = self._world.now

        def on_outcome(outcome: Outcome) -> None:
            if isinstance(outcome, Decision):
                self._reads += [(sent_at, self._world.now, state) for state in outcome.results or () if state.version]

        self._call(client, client.build_steps("get-or-empty"), on_outcome)

    def _finish(self, client: _Client) -> None:
        client.deadline = min(client.deadline, self._world.now)
        destroy = partial(self._call, client, client.build_call(LockAction.RELEASE), lambda _: self._read(client))
        if client.option == RELEASE:
            self._call(client, client.build_steps("unlock"), lambda _: destroy())
        elif client.option != ABANDON:
            destroy()

    # Checks

    def _check_ends(self, host: SimulatedHost) -> None:
        store = host.store
        if host.engine is None or self._versions.get(host.name) == store.version:
            return
        self._versions[host.name] = store.version
        for client in self._clients:  # a release is a batch of its own, which may arrive after the end
            record = store.get(Kind.REGISTER, LOCK_PREFIX + client.name)
            if record is not None and record.is_tombstone and client.option != RELEASE:
                left = [binding.owner for binding in find_bindings(store, client.keys, store.now).values()]
                values = [value_of(one) for one in map(store.registers.get, client.keys) if one and client.deletes]
                if client.name in (*left, *values):
                    self._violations[f"{client} has ended at {host.name} before its keys"] = None

    def find_violations(self) -> Iterator[str]:
        """Compare the sessions of each key with each other."""
        yield from self._violations
        for first, second in combinations(self._list_holders(), 2):
            if first.key != second.key:
                continue
            if second.granted_at < first.deadline:
                yield f"{second} has got a key that another one relies on"
            elif first.option != RELEASE and second.granted_at < first.deadline + TRUSTED_SHARE * DELAY:
                yield f"{second} has got a key within the lock delay"
            if first.wrote_at > second.granted_at:
                yield f"{first} has written after a later one got the key"
        yield from self._find_wrong_indexes()
        for host in self._world.live_hosts()[:1]:
            for client in self._clients:
                names, now = (client.name, *client.keys), host.store.now
                holds = (hold for name in names for hold in list_holds(host.store, name, now))
                is_over = client.option != LONG and self._world.now > client.begun_at + client.seconds + CLEANUP_SECONDS
                if is_over and any(hold.holder == OWNER or hold.value == client.name for hold in holds):
                    yield f"{client} has left a hold behind"

    def _find_wrong_indexes(self) -> Iterator[str]:
        by_key: dict[str, list[tuple[float, float, KeyState]]] = {}
        for read in self._reads:
            by_key.setdefault(read[2].key, []).append(read)
        for key, reads in by_key.items():
            if len({state.modify_index for _, _, state in reads}) < len({state for _, _, state in reads}):
                yield f"owners: two states of {key} have one index"
            if any(
                one[1] < other[0] and one[2].modify_index > other[2].modify_index
                for one, other in combinations(reads, 2)
            ):
                yield f"owners: the index of {key} has fallen"
