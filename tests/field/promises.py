"""Checkers for the guarantees of docs/guarantees.md, under the same names.

Each checker yields one string per check of a history: a description of the violation, or empty if the check passed.
"""

from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping
from itertools import pairwise, permutations
from statistics import median_low

from tests.field.history import BATCH_KEYS, LIMIT, Addition, Content, History, MirrorSample, Outcome, Write

Promise = Callable[[History], Iterator[str]]

AGREEMENT = 30.0
"""Seconds after the last fault by which all nodes must agree. It takes one or two, and more on a busy machine."""

DETECTION = 30.0
"""Seconds by which a killed node must be dead to all others. It takes three to five, and more on a busy machine."""

RECOVERY = 12.0
"""Seconds after a fault in which its node may still be declared dead, or declare others dead."""

REFUSAL = 3.0
"""Seconds after which a node knows that its data directory is gone. It looks each second."""

LATE = 5.0
"""Seconds that events wait for one that was published before them."""

STALENESS = 15.0
"""Seconds that a consumer may be behind a majority without reporting a problem."""

STALL = 0.5
"""Seconds that each recorded wait for the CPU adds to that."""

CLOCKS = 2.0
"""Seconds around a value's expiry in which a node may show it or not."""

MAX_SKEW = 10.0
"""Seconds that a clock may be off before its node rejects TTLs. Within `CLOCKS` of that, either response is right."""

SKEW_DETECTION = 8.0
"""Seconds after which a ready node knows that its clock is wrong."""

RETRY = 2.0
"""Seconds after a fault of a node in which clients may still fail to reach it: they try again after one."""


# --- registers ---


def disk(history: History) -> Iterator[str]:
    """A write acknowledged with durability DISK survives kill -9 of its node."""
    for write in _done(history):
        if write.durable and history.was_killed(write) and not history.is_orphan(write):
            yield _undone(history, write)
    for addition in history.additions:
        if addition.durable and history.was_killed(addition) and not history.is_orphan(addition):
            yield _uncounted(history, addition)
    for node, removed, ended in history.diskless:
        late = [one for one in _done(history) if one.durable and one.node == node and removed + REFUSAL < one.begun]
        wrong = [one for one in late if one.ended < ended]
        yield f"{node} has no data directory, and acknowledged {wrong[0]} with DISK" if wrong else ""


def survival(history: History) -> Iterator[str]:
    """An acknowledged write survives as long as one node that has it."""
    for write in _done(history):
        if history.is_orphan(write) and history.is_kept(write):
            yield _undone(history, write)
    for addition in history.additions:
        if history.is_orphan(addition) and history.is_kept(addition):
            yield _uncounted(history, addition)
    now, old = history.content, history.former
    yield from (
        "" if key in now.registers else f"{key} was there before this act, and is not any more" for key in old.registers
    )


def deletions(history: History) -> Iterator[str]:
    """A deleted key does not reappear."""
    for write in _done(history):
        if write.value is None and history.is_kept(write):
            yield _undone(history, write)
    now, old = history.content, history.former
    yield from (
        "" if key in old.registers else f"{key} was deleted in an earlier act, and is back"
        for key in now.registers
        if key not in history.writes
    )


def newest(history: History) -> Iterator[str]:
    """A write wins over all that its writer had seen, whatever the wall clocks say."""
    for write in _done(history):
        if write.value is not None and write.seen and history.is_kept(write):
            yield _undone(history, write)
    now, old = history.content, history.former
    yield from (
        "" if now.registers.get(key, value) == value else f"{key} has changed though nobody wrote it"
        for key, value in old.registers.items()
    )


def sessions(history: History) -> Iterator[str]:
    """A client sees its own writes and what it has read, at whatever node."""
    for read in history.reads:
        if not read.seen:
            continue
        if read.found is not None:
            newer = next((one for one in read.seen if read.found in one.seen), None)
            shown = f"{read.node} showed the result of {read.found} to a client that had seen {newer}"
            yield "" if newer is None else f"{shown}; {_story(history, read.key)}"
        elif not any(
            _is_deletion(one) and not any(one in seen.seen for seen in read.seen) for one in history.writes[read.key]
        ):
            shown = f"{read.node} showed nothing of {read.key} to a client that had seen {len(read.seen)} writes of it"
            yield f"{shown}, after {read.at - history.begun:.1f} s; {_story(history, read.key)}"
        else:
            yield ""


def names(history: History) -> Iterator[str]:
    """No two writes have the same id."""
    times = Counter(write.dot for write in _done(history))
    yield from (f"{dot} names {count} writes" if count > 1 else "" for dot, count in times.items() if dot)


def errors(history: History) -> Iterator[str]:
    """A write that failed, and of which the error says that nothing was done, never shows."""
    shown = {read.found for read in history.reads} | {history.final(key) for key in history.writes}
    for writes in history.writes.values():
        for write in writes:
            if write.outcome is Outcome.NOTHING and write.value is not None:
                yield f"{write}, and is there" if write in shown else ""
    for addition in history.additions:
        if addition.outcome is Outcome.NOTHING:
            counted = _count(history, addition.key, addition.digit)
            yield f"{_name(addition)} did nothing, by its error, and counts" if counted else ""


# --- records that people edit ---


def conditions(history: History) -> Iterator[str]:
    """No conditional update is applied twice, and without a fault none is lost at its site."""
    last_death = max((one.at for one in history.sightings if one.status == "dead"), default=float("-inf"))
    for update in history.updates:
        count = history.content.records.get(update.key, "").split().count(update.word)
        name, since = f"the update {update.word} of {update.key} at {update.node}", update.begun - RECOVERY
        is_safe = last_death < since and (not history.has_faults or history.is_calm(since, float("inf")))
        if count > (update.outcome is not Outcome.NOTHING):
            yield f"{name} {update.outcome.value}, and was applied {count} times"
        elif update.outcome is Outcome.DONE and is_safe:
            yield "" if count else f"{name} was acknowledged, and is lost"
        else:
            yield ""


def copies(history: History) -> Iterator[str]:
    """A node that has confirmed a copy has the write, which then survives the loss of its first node."""
    for write in history.confirmed_writes:
        if not history.is_forgotten(write.holder, write.begun, write.ended, durable=write.is_on_disk):
            confirmed = f"{write.holder} confirmed {write.key}"
            yield f"{confirmed}, and did not have it" if write.was_missing else ""
            yield "" if write.key in history.content.records else f"{confirmed}, which is lost"


def batches(history: History) -> Iterator[str]:
    """A small batch becomes visible as a whole at every node."""
    for view in history.batch_views:
        is_whole = view.versions == view.versions[:1] * BATCH_KEYS
        yield "" if is_whole else f"{view.reader} showed the versions {view.versions} together"


def journals(history: History) -> Iterator[str]:
    """A node's history has every value that the node has acknowledged, unless it has crashed or lost its disk."""
    for write in _done(history):
        crashes = (loss for loss in history.losses if loss.node == write.node and min(loss.since, loss.saved) < loss.at)
        if write.value is not None and not any(loss.at >= write.begun for loss in crashes):
            yield "" if write.value in history.contents[write.node].journal else f"{write}, is not in its history"


# --- counters and sets ---


def counters(history: History) -> Iterator[str]:
    """A counter neither loses nor doubles an addition."""
    for addition in history.additions:
        if addition.outcome is Outcome.NOTHING:
            continue
        count = _count(history, addition.key, addition.digit)
        if count > 1:
            yield f"{_name(addition)} counts {count} times"
        elif count == 0 and history.is_kept(addition):
            asked = f"{addition.begun - history.begun:.1f} to {addition.ended - history.begun:.1f} s"
            yield f"{_name(addition)} was acknowledged at {addition.node} ({asked}), and is lost"
        else:
            yield ""
    now, old = history.content, history.former
    yield from (
        "" if now.counters.get(key) == value else f"{key} was {value} before this act, and is {now.counters.get(key)}"
        for key, value in old.counters.items()
    )


def sets(history: History) -> Iterator[str]:
    """A set keeps what was added and not removed, and nothing else."""
    for element in history.elements:
        there = element.name in history.content.sets.get(element.key, ())
        removed = element.removed
        if removed is None and history.is_kept(element):
            yield "" if there else f"{element.name} was added to {element.key} at {element.node}, and is lost"
        elif removed is not None and history.is_kept(removed):
            yield f"{element.name} was removed from {element.key} at {removed.node}, and is there" if there else ""
    now, old = history.content, history.former
    yield from (
        "" if now.sets.get(key) == value else f"{key} has changed though nobody wrote it"
        for key, value in old.sets.items()
    )


# --- values with a TTL ---


def expiry(history: History) -> Iterator[str]:
    """A value is visible until its TTL ends, and not afterwards. A node-bound value lives as long as its node."""
    for lease in history.leases:
        if not history.is_kept(lease):
            continue
        there = {node: lease.key in content.leases for node, content in history.contents.items()}
        begun, ended = lease.begun + lease.ttl - CLOCKS, lease.ended + lease.ttl + CLOCKS
        reborn = any(
            loss.node == lease.node and loss.at >= lease.begun and loss.saved < loss.at for loss in history.losses
        )
        if lease.ttl and ended < history.looked_at:
            wrong = [node for node, shown in there.items() if shown]
            yield f"{lease.key} is over and still there at {wrong}" if wrong else ""
        elif lease.node_bound and reborn:
            wrong = [node for node, shown in there.items() if shown]
            yield f"{lease.key} is bound to {lease.node}, which began anew, and is there at {wrong}" if wrong else ""
        elif not lease.ttl or begun > history.looked_at:
            wrong = [node for node, shown in there.items() if not shown]
            yield f"{lease.key} is not over and is missing at {wrong}" if wrong else ""


def windows(history: History) -> Iterator[str]:
    """An increment counts once, in the window in which it was made."""
    for node, content in history.contents.items():
        totals: defaultdict[str, dict[int, int]] = defaultdict(dict)
        for (key, window), value in content.windows.items():
            totals[key][window] = value
        for increment in history.window_increments:
            counts = {window: value // 4**increment.digit % 4 for window, value in totals[increment.key].items()}
            counted = [window for window, count in counts.items() for _ in range(count)]
            name = f"{_name(increment)} at {increment.node}"
            if len(counted) > (increment.outcome is not Outcome.NOTHING):
                yield f"{name} {increment.outcome.value}, and counts {len(counted)} times at {node}"
            elif increment.windows and counted:
                yield "" if counted[0] in increment.windows else f"{name} is in a wrong window at {node}"
            elif increment.windows and history.is_kept(increment):
                yield f"{name} is missing at {node}"


def limits(history: History) -> Iterator[str]:
    """A rate limit is exact at one node, and at each node that has received its hits."""
    for burst in history.bursts:
        if not any(history.is_troubled(node, burst.begun, burst.ended, here=True) for node in burst.nodes):
            is_exact = all(allowed == (hit < LIMIT) for hit, allowed in enumerate(burst.allowed))
            yield "" if is_exact else f"a limit of {LIMIT} at {burst.nodes} responded {burst.allowed}"


def counter_deletes(history: History) -> Iterator[str]:
    """A delete removes the increments that its node has seen, and no others."""
    for node, content in history.contents.items():
        for counter in history.deleted_counters:
            value = content.deleted_counters.get(counter.key, 0)
            if history.is_kept(counter.delete):
                yield (
                    f"{counter.key} was deleted at {counter.delete.node}, and is {value} at {node}" if value % 4 else ""
                )
            if history.is_kept(counter.increment):
                yield "" if value // 4 == 1 else f"{counter.key} got 4 after its delete, and is {value} at {node}"


def clocks(history: History) -> Iterator[str]:
    """A node rejects TTLs if its clock is over 10 seconds off, and only then."""
    for call in history.timed_calls:
        clock = f"{call.node}, whose clock was {call.ahead:g} s ahead,"
        if abs(call.ahead) < MAX_SKEW - CLOCKS:
            yield f"{clock} responded with CLOCK_WRONG" if call.rejected else ""
        elif abs(call.ahead) > MAX_SKEW + CLOCKS and call.at > call.since + SKEW_DETECTION:
            begun = call.at - SKEW_DETECTION
            if history.is_calm(begun, call.at) and not history.is_stalled(begun, call.at):
                yield "" if call.rejected else f"{clock} accepted a TTL {call.at - call.since:.0f} s after its start"


def services(history: History) -> Iterator[str]:
    """A registered program is found at all nodes while it runs, also if its node is killed, and not afterwards."""
    for listing in history.listings:
        asked, since = f"{listing.node}, asked by {listing.way},", listing.begun - RECOVERY
        at_the_end = 0.0 < history.looked_at <= listing.begun
        excused = history.is_troubled(listing.node, listing.begun - history.spread, listing.ended)
        excused |= history.is_stalled(since, listing.ended)
        for one in history.instances:
            there, calm = one.port in listing.ports, not excused
            if one.ended + history.spread < listing.begun and listing.ended < one.gone:
                calm &= at_the_end or history.is_calm(max(one.begun, since), listing.ended, but="killed")
                if one.ttl:  # no client moves such an instance when its node is killed
                    calm &= one.outcome is Outcome.DONE and not history.is_troubled(one.node, one.begun, listing.ended)
                yield f"{asked} did not show {one}" if calm and not there else ""
            elif one.gone + history.spread < listing.begun:
                calm &= history.is_calm(max(one.gone, since), listing.ended)
                late = listing.begun - one.gone
                yield f"{asked} showed {one} {late:.1f} s after its end" if calm and there else ""


# --- the cluster ---


def access(history: History) -> Iterator[str]:
    """A client can do only what its token allows, and revoked keys and tokens are rejected."""
    yield from history.trespasses


def agreement(history: History) -> Iterator[str]:
    """All nodes converge soon after the faults are healed."""
    if history.agreed_after is None:
        yield f"the nodes do not agree {AGREEMENT:g} s after the last fault"
        return
    differ = [node for node, content in history.contents.items() if content != history.content]
    yield f"{differ} show something else than {next(iter(history.contents))}" if differ else ""


def availability(history: History) -> Iterator[str]:
    """Every running node serves reads and writes, even without reachable peers."""
    yield from history.ended
    for probe in history.probes:
        if not probe.node:  # a client with all addresses fails over from a node that stops gracefully
            if not history.has_faults:
                yield f"a client with all addresses failed: {probe.error}" if probe.error else ""
        elif not history.is_troubled(probe.node, probe.begun - RETRY, probe.ended, here=True):
            failed = probe.error and not history.is_stalled(probe.begun, probe.ended)
            yield f"{probe.node} failed: {probe.error}" if failed else ""


def healthy(history: History) -> Iterator[str]:
    """No healthy node declares another healthy node dead. A node that leaves gracefully is healthy."""
    deaths = defaultdict(list)
    for one in history.sightings:
        if one.status == "dead":
            deaths[one.observer, one.member].append(one.at)
    for observer, member in permutations(history.nodes, 2):
        wrong = [
            at
            for at in deaths[observer, member]
            if not (
                history.has_faults and any(history.is_troubled(node, at - RECOVERY, at) for node in (observer, member))
            )
            and not history.is_stalled(at - RECOVERY, at)
        ]
        yield f"{observer} called {member} dead" if wrong else ""


def crashes(history: History) -> Iterator[str]:
    """A killed node is dead to all others within seconds."""
    for death in history.deaths:
        yield f"{death.node} is not dead to all others {DETECTION:g} s after its end" if death.seconds is None else ""


# --- streams ---


def watches(history: History) -> Iterator[str]:
    """A watcher misses nothing between the snapshot and the stream, nor when it changes nodes."""
    yield from history.misfits
    yield from [""] * (history.watched - len(history.misfits))
    for name, mirror in history.mirrors.items():
        yield "" if mirror == history.content else f"{name} knows {_difference(mirror, history.content)}"


def staleness(history: History) -> Iterator[str]:
    """A consumer that reports no problem is at most 15 seconds behind a majority."""
    times = [at for at, _ in history.samples]
    majorities = [_majority_beats(history, mirrors) for _, mirrors in history.samples]
    for (at, mirrors), current in zip(history.samples, majorities, strict=True):
        # The guarantee assumes enough CPU, so each stall extends the window, including those in the extension.
        since = at - STALENESS
        for stall in sorted({stall // STALL for stall in history.stalls if stall <= at}, reverse=True):
            since -= STALL * ((stall + 1) * STALL > since)
        earlier = bisect_right(times, since)
        # A beat that the majority has lost since, as in a blackout, is no longer due.
        due = {key: min(beat, current[key]) for key, beat in majorities[earlier - 1].items()} if earlier else {}
        for node, mirror in mirrors.items():
            if not mirror.has_problem:
                stale = [key for key, beat in due.items() if mirror.beats.get(key, 0) < beat]
                when = f"after {at - history.begun:.1f} s"
                yield f"the mirror at {node} reported no problem {when}, with stale beats of {stale}" if stale else ""


def gaps(history: History) -> Iterator[str]:
    """Every event is delivered, or a gap is reported. A cluster without faults reports none."""
    for name, subscription in history.subscriptions.items():
        gap = subscription.last_gap
        if not history.has_faults and gap > history.begun and history.is_calm(gap - RECOVERY, gap):
            yield f"a gap was reported to {name} after {gap - history.begun:.1f} s, without any fault"
        for event in history.beats:
            if event.outcome is Outcome.DONE and event.begun > subscription.since:
                is_fine = event.payload in subscription.payloads or subscription.last_gap >= event.begun
                when = f"published after {event.begun - history.begun:.1f} s"
                yield "" if is_fine else f"{name} never got {event.payload} ({when}), and no gap was reported"


def events(history: History) -> Iterator[str]:
    """Each event reaches each subscriber, unless its only holders are killed."""
    for subscriber, told in history.told.items():
        payloads = {one.payload for one in told if one is not None}
        for event in history.publications:
            if history.is_heard(event):
                yield "" if event.payload in payloads else f"{subscriber} never got {event.payload} of {event.node}"


def events_once(history: History) -> Iterator[str]:
    """No event is delivered twice."""
    for subscriber, told in history.told.items():
        for payload, times in Counter(one.payload for one in told if one is not None).items():
            yield f"{subscriber} was told {payload} {times} times" if times > 1 else ""


def events_in_order(history: History) -> Iterator[str]:
    """Events of one node are delivered in publication order, unless one is more than 5 s late."""
    published = {event.payload: event.begun for event in history.publications}
    known = {(one.origin, one.sequence): one.payload for told in history.told.values() for one in told if one}
    following = {one: known[after] for one, after in pairwise(sorted(known)) if one[0] == after[0]}
    for subscriber, told in history.told.items():
        last: defaultdict[str, int] = defaultdict(int)
        for one in told:
            if one is None:
                last.clear()
                continue
            if one.sequence < last[one.origin]:
                late = one.at - published.get(following[one.origin, one.sequence], 0.0)
                yield f"{subscriber} was told {one.payload} of {one.origin} too late" if late < LATE else ""
            else:
                yield ""
            last[one.origin] = max(one.sequence, last[one.origin])


PROMISES: tuple[Promise, ...] = (
    disk,
    survival,
    deletions,
    newest,
    sessions,
    names,
    errors,
    conditions,
    copies,
    batches,
    journals,
    counters,
    sets,
    expiry,
    windows,
    limits,
    counter_deletes,
    clocks,
    services,
    access,
    agreement,
    availability,
    healthy,
    crashes,
    watches,
    staleness,
    gaps,
    events,
    events_once,
    events_in_order,
)


# --- shared helpers ---


def _majority_beats(history: History, mirrors: Mapping[str, MirrorSample]) -> dict[str, int]:
    """For each node, its latest beat that the mirrors at a majority of the nodes show."""
    absent = MirrorSample({}, has_problem=True)
    return {
        key: median_low(mirrors.get(node, absent).beats.get(key, 0) for node in history.nodes) for key in history.nodes
    }


def _done(history: History) -> Iterator[Write]:
    for writes in list(history.writes.values()):
        yield from (write for write in writes if write.outcome is Outcome.DONE)


def _is_deletion(write: Write) -> bool:
    """Whether a write may have deleted its key."""
    return write.value is None and write.outcome is not Outcome.NOTHING


def _undone(history: History, write: Write) -> str:
    """Describe the violation if a value that this write superseded is the final one; empty otherwise."""
    final = history.final(write.key)
    if final is not None:
        lost = f"{write} lost to what it had superseded: {final}; {_story(history, write.key)}"
        return lost if final in write.seen else ""
    if write.value is None or any(_is_deletion(one) and one not in write.seen for one in history.writes[write.key]):
        return ""
    return f"{write}, and is lost; {_story(history, write.key)}"


def _story(history: History, key: str) -> str:
    """List all writes to a key, for debugging."""
    lines = [
        f"{one.begun - history.begun:.1f} to {one.ended - history.begun:.1f} s {one}" for one in history.writes[key]
    ]
    return "all writes: " + ", ".join(lines)


def _count(history: History, key: str, digit: int) -> int:
    """How often an addition counts."""
    return history.content.counters.get(key, 0) // (1 << 2 * digit) % 4


def _uncounted(history: History, addition: Addition) -> str:
    """Describe the violation if an increment is not counted."""
    return "" if _count(history, addition.key, addition.digit) else f"{_name(addition)} of {addition.node} is lost"


def _name(addition: Addition) -> str:
    return f"addition {addition.digit} to {addition.key}"


def _difference(one: Content, other: Content) -> str:
    """Describe the first difference between two contents."""
    for kind in ("registers", "counters", "sets"):
        mine, theirs = getattr(one, kind), getattr(other, kind)
        for key in sorted(mine.keys() | theirs.keys()):
            if mine.get(key) != theirs.get(key):
                return f"{key} as {mine.get(key)}, and the nodes as {theirs.get(key)}"
    return "the same"
