"""`gossip-grpc debug`: collects diagnostics from one node or all nodes into an archive."""

import dataclasses
import io
import sys
import tarfile
import time
from pathlib import Path
from typing import IO
lazy from collections.abc import Mapping

import click

from gossip_grpc.cli import show
from gossip_grpc.cli.command_classes import Command
from gossip_grpc.cli.exits import EXIT_USAGE, fail, is_stdout_target
from gossip_grpc.cli.options import SharedOptions, node_options
from gossip_grpc.common import paths
from gossip_grpc.errors import GossipError
lazy from gossip_grpc.client.transport.failures import check_member


@click.command(cls=Command)
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path), default=Path("gossip-grpc-debug.tar.gz"))
@click.option("--all", "every", is_flag=True, help="Collect from all members instead of one node.")
@click.option("--force", is_flag=True, help="Replace FILE if it exists.")
@node_options()
@click.pass_obj
def debug(settings: SharedOptions, file: Path, *, every: bool, force: bool) -> None:
    """Write a diagnostics archive for a bug report.

    The archive has a directory per node with its status, members and their explanations, configuration, metrics, recent
    log lines, tasks and versions. It contains no keys, values, certificates or tokens. It does contain node names,
    addresses and tags, so review it before you publish it. FILE may be - for standard output.

    Examples:
      gossip-grpc debug
      gossip-grpc debug monday.tar.gz --all
    """
    is_piped = is_stdout_target(file)
    if paths.exists(file) and not force and not is_piped:
        fail(f"{file} already exists. Choose another name, or use --force to replace it", code=EXIT_USAGE)
    with settings.client() as client:
        target_node = client.status().node_id
        found: dict[str, Mapping[str, str]] = {target_node: dict(client.diagnose())}
        others = {member.node_id: member.client_address for member in client.members()} if every else {}
    for name, address in others.items():
        if name != target_node:
            found[name] = _fetch_diagnostics(settings, name, address)
    try:
        _write_archive(Path("gossip-grpc-debug") if is_piped else file, found, sys.stdout.buffer if is_piped else None)
    except OSError as error:
        fail(f"{file} cannot be written: {(error.strerror or str(error)).lower()}")
    if is_piped:
        return
    unresponsive = [name for name, files in found.items() if "error.txt" in files]
    if settings.json:
        show.as_json({"file": str(file), "nodes": list(found), "silent": unresponsive})
        return
    missing = f"; {', '.join(unresponsive)} did not respond" if unresponsive else ""
    click.echo(f"{file}: {show.format_count(len(found), 'node')}, {file.stat().st_size:,} bytes{missing}")


def _fetch_diagnostics(settings: SharedOptions, name: str, address: str) -> Mapping[str, str]:
    """Fetch the diagnostic files of another node, or an `error.txt` that explains the failure."""
    try:
        check_member(name, address)
        with dataclasses.replace(settings, address=(address,)).client() as client:
            check_member(name, address, client.status().node_id)
            return dict(client.diagnose())
    except GossipError as error:
        return {"error.txt": str(error)}


def _write_archive(file: Path, found: Mapping[str, Mapping[str, str]], stream: IO[bytes] | None) -> None:
    with tarfile.open(file, "w:gz", stream) as archive:
        for node, files in found.items():
            for name, text in files.items():
                data = text.encode()
                entry = tarfile.TarInfo(f"{file.name.partition('.')[0]}/{node}/{name}")
                entry.size, entry.mtime = len(data), int(time.time())
                archive.addfile(entry, io.BytesIO(data))
