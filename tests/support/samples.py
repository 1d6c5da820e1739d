"""Sample records for tests: short constructors, and Hypothesis strategies for every kind of record."""

import random
from typing import Any

from hypothesis import strategies as st

from gossip_grpc.common.rate_limit import MAX_WINDOW
from gossip_grpc.core.engine import Engine, EngineSettings
from gossip_grpc.core.model.limits import MAX_TTL
from gossip_grpc.core.model.records import (
    RELEASED,
    Accusation,
    Addition,
    Deletion,
    Epoch,
    Kind,
    Lease,
    Member,
    Origin,
    Receipt,
    Record,
    Sums,
    UnreachableReason,
    Value,
    Window,
    WindowSums,
)
from gossip_grpc.core.model.version_vector import Coverage

A, B, C, D = (Origin(name, 1) for name in "abcd")


def register(key: str, value: Value | None, origin: Origin = A, sequence: int = 1, clock: int | None = None) -> Record:
    return Record(Kind.REGISTER, key, origin, sequence, sequence if clock is None else clock, value)


def lease(
    key: str,
    value: Value,
    origin: Origin = A,
    sequence: int = 1,
    clock: int | None = None,
    *,
    expires_at: int = 0,
    node_bound: bool = False,
) -> Record:
    content = Lease(value, expires_at, node_bound)
    return Record(Kind.REGISTER, key, origin, sequence, sequence if clock is None else clock, content)


def share(key: str, added: int, subtracted: int = 0, origin: Origin = A, sequence: int = 1) -> Record:
    return Record(Kind.COUNTER_SHARE, (key, origin), origin, sequence, sequence, (added, subtracted))


def reset(key: str, about: Origin, seen: tuple[int, int], origin: Origin = A, sequence: int = 1) -> Record:
    return Record(Kind.COUNTER_RESET, (key, about), origin, sequence, sequence, seen)


def receipt(
    key: str, request_id: str, amount: int, mark: tuple[int, int], origin: Origin = A, sequence: int = 1
) -> Record:
    slot = (key, request_id, origin)
    return Record(Kind.COUNTER_RECEIPT, slot, origin, sequence, sequence, Receipt(amount, mark))


def void(
    key: str, amount: int, one: tuple[Origin, Sums], other: tuple[Origin, Sums], origin: Origin = A, sequence: int = 1
) -> Record:
    """A record that marks two increments as duplicates."""
    first, second = sorted(Addition(*addition) for addition in (one, other))
    return Record(Kind.COUNTER_VOID, (key, amount, first, second), origin, sequence, sequence, None)


def addition(key: str, element: Value, origin: Origin = A, sequence: int = 1) -> Record:
    return Record(Kind.SET_ELEMENT, (key, element, origin), origin, sequence, sequence, (sequence, False))


def removal(key: str, element: Value, about: Record, origin: Origin = A, sequence: int = 2) -> Record:
    return Record(
        Kind.SET_ELEMENT, (key, element, about.origin), origin, sequence, sequence + 1, (about.sequence, True)
    )


def member(origin: Origin = A, sequence: int = 1, *, address: str = "", **facts: Any) -> Record:
    content = Member(facts.pop("incarnation", 1), address or f"{origin.node_id}:1", **facts)
    return Record(Kind.MEMBER, origin.node_id, origin, sequence, sequence, content)


def accusation(target: Origin, accuser: Origin, sequence: int = 2, **facts: Any) -> Record:
    """An accusation against the target's first incarnation, made at time 0."""
    content = Accusation(target.generation, facts.pop("incarnation", 1), facts.pop("at", 0.0), **facts)
    return Record(Kind.ACCUSATION, (target.node_id, accuser.node_id), accuser, sequence, sequence, content)


# Few distinct values, so that ties and equal slots are common. Digits are included to catch encodings in which a number
# runs into a name.
few_names = st.sampled_from(["a", "b", "1", "11"])
few_origins = st.builds(Origin, few_names, st.sampled_from([0, 1, 11]))
few_numbers = st.integers(1, 3)
few_keys = st.sampled_from(["k", "1", "1 1", "kT", "ä"])
few_texts = st.sampled_from(["", "v", "T", "1 1"])
few_values = st.one_of(few_texts, few_texts.map(str.encode))
few_elements = few_values.filter(bool)
few_sums = st.tuples(st.integers(0, 3), st.integers(0, 3))
few_members = st.builds(
    Member,
    few_numbers,
    st.sampled_from(["h:1", "h:2"]),
    st.sampled_from(["", "h:3"]),
    st.sampled_from(["", "z"]),
    st.dictionaries(st.sampled_from("xy"), st.sampled_from("12")),
    st.sampled_from(["", "0.1.0"]),
    st.booleans(),
    st.sampled_from([0.0, 1.5]),
    first_incarnation=st.integers(0, 2),
    level=st.integers(13, 15),
    max_data_bytes=st.sampled_from([0, 2**40]),
    list_checksum=st.sampled_from(["", "0123abcd"]),
    earlier_generations=st.sampled_from([(), (1, 11)]),
    unknown_fields=st.sampled_from([b"", b"\xa0\x06\x01"]),
    **dict.fromkeys(
        ("is_non_voter", "has_wan_profile", "has_hybrid_clock", "abstains", "is_final", "will_restart", "is_returning"),
        st.booleans(),
    ),
)


def registers(
    keys: st.SearchStrategy[str] = few_keys,
    values: st.SearchStrategy[Value] = few_values,
    origins: st.SearchStrategy[Origin] = few_origins,
    numbers: st.SearchStrategy[int] = few_numbers,
) -> st.SearchStrategy[Record]:
    return st.builds(Record, st.just(Kind.REGISTER), keys, origins, numbers, numbers, st.one_of(st.none(), values))


few_ends = st.sampled_from([0, 1_000, 2_000])


def leases(
    keys: st.SearchStrategy[str] = few_keys,
    values: st.SearchStrategy[Value] = few_values,
    origins: st.SearchStrategy[Origin] = few_origins,
    numbers: st.SearchStrategy[int] = few_numbers,
    ends: st.SearchStrategy[int] = few_ends,
) -> st.SearchStrategy[Record]:
    """Values that have a TTL, are bound to a node, or both."""
    without_timers = st.builds(Lease, values, ends, st.booleans(), st.just(0))
    contents = without_timers.filter(lambda lease: lease.expires_at or lease.node_bound)
    return st.builds(Record, st.just(Kind.REGISTER), keys, origins, numbers, numbers, contents)


def shares(
    keys: st.SearchStrategy[str] = few_keys,
    origins: st.SearchStrategy[Origin] = few_origins,
    numbers: st.SearchStrategy[int] = few_numbers,
    sums: st.SearchStrategy[tuple[int, int]] = few_sums,
) -> st.SearchStrategy[Record]:
    def build(key: str, origin: Origin, sequence: int, clock: int, content: tuple[int, int]) -> Record:
        return Record(Kind.COUNTER_SHARE, (key, origin), origin, sequence, clock, content)

    return st.builds(build, keys, origins, numbers, numbers, sums)


def resets(
    keys: st.SearchStrategy[str] = few_keys,
    origins: st.SearchStrategy[Origin] = few_origins,
    numbers: st.SearchStrategy[int] = few_numbers,
    sums: st.SearchStrategy[tuple[int, int]] = few_sums,
    about: st.SearchStrategy[Origin] = few_origins,
) -> st.SearchStrategy[Record]:
    slots = st.tuples(keys, about)
    return st.builds(Record, st.just(Kind.COUNTER_RESET), slots, origins, numbers, numbers, sums)


few_amounts = st.sampled_from([-2, -1, 1, 2])


def receipts(
    keys: st.SearchStrategy[str] = few_keys,
    origins: st.SearchStrategy[Origin] = few_origins,
    numbers: st.SearchStrategy[int] = few_numbers,
    sums: st.SearchStrategy[tuple[int, int]] = few_sums,
    requests: st.SearchStrategy[str] = few_names,
    amounts: st.SearchStrategy[int] = few_amounts,
) -> st.SearchStrategy[Record]:
    def build(key: str, request_id: str, origin: Origin, sequence: int, clock: int, content: Receipt) -> Record:
        return Record(Kind.COUNTER_RECEIPT, (key, request_id, origin), origin, sequence, clock, content)

    contents = st.builds(lambda amount, given: Receipt(amount, _holding(amount, given)), amounts, sums)
    sequences = numbers.map(lambda number: min(number, 2**64 - 2))  # its share takes the next sequence number
    return st.builds(build, keys, requests, origins, sequences, numbers, contents)


def voids(
    keys: st.SearchStrategy[str] = few_keys,
    origins: st.SearchStrategy[Origin] = few_origins,
    numbers: st.SearchStrategy[int] = few_numbers,
    sums: st.SearchStrategy[tuple[int, int]] = few_sums,
    about: st.SearchStrategy[Origin] = few_origins,
    amounts: st.SearchStrategy[int] = few_amounts,
) -> st.SearchStrategy[Record]:
    def build(
        key: str,
        given: tuple[tuple[int, int], tuple[int, int]],
        of: tuple[Origin, Origin],
        origin: Origin,
        sequence: int,
        clock: int,
        amount: int,
    ) -> Record:
        additions = (Addition(one, _holding(amount, mark)) for one, mark in zip(of, given, strict=True))
        return Record(Kind.COUNTER_VOID, (key, amount, *sorted(additions)), origin, sequence, clock, None)

    two = st.tuples(about, about)
    return st.builds(build, keys, st.tuples(sums, sums), two, origins, numbers, numbers, amounts)


def _holding(amount: int, sums: tuple[int, int]) -> tuple[int, int]:
    """Raise `sums` so that they can include `amount`."""
    return max(sums[0], amount), max(sums[1], -amount)


def elements(
    keys: st.SearchStrategy[str] = few_keys,
    values: st.SearchStrategy[Value] = few_elements,
    origins: st.SearchStrategy[Origin] = few_origins,
    numbers: st.SearchStrategy[int] = few_numbers,
    about: st.SearchStrategy[Origin] = few_origins,
) -> st.SearchStrategy[Record]:
    def add(key: str, element: Value, origin: Origin, sequence: int, clock: int) -> Record:
        return Record(Kind.SET_ELEMENT, (key, element, origin), origin, sequence, clock, (sequence, False))

    slots = st.tuples(keys, values, about)
    contents = st.tuples(numbers, st.just(True))
    return st.one_of(
        st.builds(add, keys, values, origins, numbers, numbers),
        st.builds(Record, st.just(Kind.SET_ELEMENT), slots, origins, numbers, numbers, contents),
    )


@st.composite
def short_lived(draw: st.DrawFn, origins: st.SearchStrategy[Origin], numbers: st.SearchStrategy[int]) -> Record:
    """A record with a timer, a window, an epoch or a delete."""
    origin, sequence, key = draw(origins), min(draw(numbers), 2**64 - 2), draw(few_keys)
    timed = Lease("", draw(st.integers(2, 2**45)), draw(st.booleans()), draw(st.integers(1, MAX_TTL)))
    ending = draw(st.sampled_from([timed, Lease("", 0, True), RELEASED]))
    window = Window(key, draw(st.integers(1, MAX_WINDOW)), draw(st.integers(0, 5_000)))
    own, other = Epoch(*origin, draw(numbers)), Epoch(*draw(origins), draw(numbers))
    sums = (draw(numbers), draw(numbers))
    window_sums = WindowSums(*sums, draw(st.integers(0, MAX_TTL)))
    additions = sorted([Addition(other, sums), Addition(origin, sums)])
    shapes: list[tuple[Kind, Any, Any]] = [
        (Kind.REGISTER, key, timed._replace(value=draw(few_values))),
        (Kind.REGISTER, key, RELEASED),
        (Kind.SET_ELEMENT, (key, draw(few_elements), origin), (sequence, False, ending)),
        (Kind.COUNTER_SHARE, (key, own), sums),
        (Kind.COUNTER_SHARE, (window, origin), window_sums),
        (Kind.COUNTER_RESET, (key, other), sums),
        (Kind.COUNTER_RESET, (key, other), Deletion(*sums)),
        (Kind.COUNTER_RESET, (window, origin), window_sums),
        (Kind.COUNTER_RECEIPT, (key, "r", origin), Receipt(1, sums, own.first)),
        (Kind.COUNTER_RECEIPT, (window, "r", origin), Receipt(1, sums)),
        (Kind.COUNTER_VOID, (key, 1, *additions), None),
        (Kind.COUNTER_VOID, (window, 1, *additions), None),
    ]
    kind, slot, content = draw(st.sampled_from(shapes))
    return Record(kind, slot, origin, sequence, draw(numbers), content)


def members(
    origins: st.SearchStrategy[Origin] = few_origins,
    numbers: st.SearchStrategy[int] = few_numbers,
    contents: st.SearchStrategy[Member] = few_members,
) -> st.SearchStrategy[Record]:
    def build(origin: Origin, sequence: int, clock: int, content: Member) -> Record:
        return Record(Kind.MEMBER, origin.node_id, origin, sequence, clock, content)

    return st.builds(build, origins, numbers, numbers, contents)


few_accusations = st.builds(
    Accusation,
    st.sampled_from([0, 1, 11]),
    st.integers(0, 3),
    st.sampled_from([0.0, 1.5]),
    st.sampled_from([0.0, 8.25]),
    st.booleans(),
    st.booleans(),
    st.sampled_from(UnreachableReason),
)


def accusations(
    origins: st.SearchStrategy[Origin] = few_origins,
    numbers: st.SearchStrategy[int] = few_numbers,
    targets: st.SearchStrategy[str] = few_names,
    contents: st.SearchStrategy[Accusation] = few_accusations,
) -> st.SearchStrategy[Record]:
    def build(target: str, origin: Origin, sequence: int, clock: int, content: Accusation) -> Record:
        return Record(Kind.ACCUSATION, (target, origin.node_id), origin, sequence, clock, content)

    return st.builds(build, targets, origins, numbers, numbers, contents)


def new_engine(**settings: Any) -> Engine:
    """An engine for node a at time 0, without peers."""
    return Engine(A, Member(0, "a:1"), EngineSettings(**settings), random.Random(1), 0.0)


def cover_dots(dots) -> Coverage:
    """A coverage of exactly these dots."""
    coverage = Coverage()
    for origin, sequence in dots:
        coverage.add(origin, sequence)
    return coverage


def count_guards(store) -> int:
    """The superseded writes that a store retains until they are settled."""
    return sum(not record.deletes for record in store._superseded)  # noqa: SLF001  only memory shows them
