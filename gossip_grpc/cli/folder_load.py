"""Makes a prefix equal to a folder, for `kv load`. It writes only the keys that differ.

Conditions cover only those keys, so two loads that change different ones would leave a state that neither folder has.
Loads of one prefix therefore take turns under a lock. Where no lock can order them, a second comparison finds the mix.
"""

from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import click

from gossip_grpc.cli import dry_runs, show
from gossip_grpc.cli.batches import MAX_APPLY_BYTES, MAX_APPLY_KEYS, split_batches
from gossip_grpc.cli.exits import EXIT_CONDITION_FAILED, fail, warn
from gossip_grpc.cli.folder_keys import Folder
from gossip_grpc.cli.load_plan import Change, LoadPlan
from gossip_grpc.cli.options import SharedOptions
from gossip_grpc.cli.synced_node import connect_to_synced_node
from gossip_grpc.cli.termination import unwind_on_termination
from gossip_grpc.cli.values import count_bytes
from gossip_grpc.client.operations.kv import delete_entries
from gossip_grpc.errors import GossipError, LockHeldError, Reason
lazy from gossip_grpc.client import Client, Hold

LOCK_SUFFIX = ".kv-load"
"""The lock's name begins with the prefix, so that a token for those keys may take it."""

LOCK_WAIT = 60.0
"""Seconds to wait for another load."""


def load_folder(
    settings: SharedOptions, path: Path, prefix: str, *, prune: bool, dry_run: bool, allow_unsynced: bool
) -> LoadPlan:
    """Load a folder, print the changes, and return them."""
    if prune and not prefix:
        raise click.UsageError("--prune needs the --prefix whose other keys it deletes.")
    if prefix[-1:].isalnum() or prefix.endswith("\\"):  # `app` would also prune `apple/`
        raise click.UsageError("The --prefix of a folder must end in a separator, as in app/ or app:.")
    # A stale node would hide a difference.
    with connect_to_synced_node(settings, allow_unsynced=allow_unsynced) as runner:
        address = runner.address
    with replace(settings, address=(address,)).client() as client, ExitStack() as stack:
        status = client.status()
        folder = Folder(path, prefix, dry_runs.read_limits(status))
        for warning in folder.warnings:
            warn(warning)
        stack.enter_context(unwind_on_termination())
        if (hold := None if dry_run else _take_turn(client, prefix)) is not None:
            stack.enter_context(hold)
        plan = LoadPlan(
            client,
            folder.items,
            prefix,
            lambda key: prune and not folder.is_skipped(key),
            linearizable=hold is not None,
        )
        folder.check_gone(key for key, change in plan.changes.items() if change.item is None)
        most_keys = MAX_APPLY_KEYS - (len(plan.changes) > MAX_APPLY_KEYS)  # the hold is a condition too
        batches = list(split_batches(plan.changes.values(), _size_of, most_keys, MAX_APPLY_BYTES))
        if len(batches) > 1:
            warn(
                f"the changes exceed an atomic batch of {MAX_APPLY_KEYS} keys and {MAX_APPLY_BYTES >> 10} KiB, so "
                f"readers can see them in {len(batches):,} steps, with the deletes last"
            )
        if dry_run:
            plan.predict_errors(client, status, list(plan.changes))
            plan.print_preview(as_json=settings.json)
        else:
            _write_batches(client, batches, hold)
            if batches and (changed := LoadPlan(client, folder.items, prefix, linearizable=hold is not None).changes):
                fail(
                    f"the changes were written, but another writer has changed {min(changed)!r} meanwhile, so the "
                    "keys differ from the folder; run the command again",
                    code=EXIT_CONDITION_FAILED,
                )
            _print_result(plan, client.session.clock, as_json=settings.json)
    return plan


def _take_turn(client: Client, prefix: str) -> Hold | None:
    """Acquire the lock of a prefix. Returns None if no voters decide on it."""
    name = prefix + LOCK_SUFFIX
    try:
        try:
            return client.lock(name, wait=0)  # reports an outage within the timeout, which a wait would outlast
        except LockHeldError:
            warn(f"waiting up to {LOCK_WAIT:.0f} s for another load, which holds the lock {name!r}")
            return client.lock(name, wait=LOCK_WAIT)
    except GossipError as error:
        if error.reason != Reason.NO_VOTERS:
            raise
        return None


def _size_of(change: Change) -> int:
    return 0 if change.item is None else count_bytes(change.item.value)


def _write_batches(client: Client, batches: Sequence[Sequence[Change]], hold: Hold | None) -> None:
    done = 0
    try:
        for batch in batches:
            _write_batch(client, batch, hold if len(batch) < MAX_APPLY_KEYS else None)
            done += len(batch)
    except GossipError as error:
        error.args = (f"{error} ({show.format_count(done, 'key')} changed before; it is safe to run again)",)
        raise


def _write_batch(client: Client, batch: Sequence[Change], hold: Hold | None) -> None:
    """Write on condition that the compared keys are unchanged. Only Apply joins puts and deletes in one batch."""
    puts = [change.item for change in batch if change.item is not None]
    deletes = [change.key for change in batch if change.item is None]
    try:
        conditions = {change.key: change.replaces for change in batch}
        client.kv.apply(conditions=conditions, hold=hold, put=puts, delete=deletes)
    except GossipError as error:
        if error.reason != Reason.NO_VOTERS:
            raise
        if puts and deletes:
            warn("no voters decide on these keys, so readers can see the writes before the deletes")
        if puts:
            client.kv.put_many(puts)
        if deletes:
            client.run(delete_entries(deletes))


def _print_result(plan: LoadPlan, clock: int, *, as_json: bool) -> None:
    deleted = sum(change.item is None for change in plan.changes.values())
    written = len(plan.changes) - deleted
    if as_json:
        show.as_json({"written": written, "deleted": deleted, "clock": clock, **plan.as_json()})
    else:
        click.echo(f"{show.format_count(written, 'key')} written, {deleted:,} deleted, {plan.unchanged:,} unchanged")
