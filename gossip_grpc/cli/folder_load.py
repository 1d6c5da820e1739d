"""Makes a prefix equal to a folder, for `kv load`. It writes only the keys that differ."""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import click

from gossip_grpc.cli import dry_runs, show
from gossip_grpc.cli.batches import MAX_APPLY_BYTES, MAX_APPLY_KEYS, split_batches
from gossip_grpc.cli.exits import warn
from gossip_grpc.cli.folder_keys import Folder
from gossip_grpc.cli.load_plan import Change, LoadPlan
from gossip_grpc.cli.options import SharedOptions
from gossip_grpc.cli.synced_node import connect_to_synced_node
from gossip_grpc.cli.values import count_bytes
from gossip_grpc.client.operations.kv import delete_entries
from gossip_grpc.errors import GossipError, Reason
lazy from gossip_grpc.client import Client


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
    with replace(settings, address=(address,)).client() as client:
        status = client.status()
        folder = Folder(path, prefix, dry_runs.read_limits(status))
        for warning in folder.warnings:
            warn(warning)
        plan = LoadPlan(client, folder.items, prefix, lambda key: prune and not folder.is_skipped(key))
        batches = list(split_batches(plan.changes.values(), _size_of, MAX_APPLY_KEYS, MAX_APPLY_BYTES))
        if len(batches) > 1:
            warn(
                f"the changes exceed an atomic batch of {MAX_APPLY_KEYS} keys and {MAX_APPLY_BYTES >> 10} KiB, so "
                f"readers can see them in {len(batches):,} steps, with the deletes last"
            )
        if dry_run:
            plan.predict_errors(client, status, list(plan.changes))
            plan.print_preview(as_json=settings.json)
        else:
            _write_batches(client, batches)
            _print_result(plan, client.session.clock, as_json=settings.json)
    return plan


def _size_of(change: Change) -> int:
    return 0 if change.item is None else count_bytes(change.item.value)


def _write_batches(client: Client, batches: Sequence[Sequence[Change]]) -> None:
    done = 0
    try:
        for batch in batches:
            _write_batch(client, batch)
            done += len(batch)
    except GossipError as error:
        error.args = (f"{error} ({show.format_count(done, 'key')} changed before; it is safe to run again)",)
        raise


def _write_batch(client: Client, batch: Sequence[Change]) -> None:
    """Write on condition that the compared keys are unchanged. Only Apply joins puts and deletes in one batch."""
    puts = [change.item for change in batch if change.item is not None]
    deletes = [change.key for change in batch if change.item is None]
    try:
        client.kv.apply(conditions={change.key: change.replaces for change in batch}, put=puts, delete=deletes)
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
