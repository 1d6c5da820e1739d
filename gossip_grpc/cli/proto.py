"""`gossip-grpc proto`: exports the schema, for clients in other languages."""

import io
import sys
import tarfile
import time
from pathlib import Path

import click

from gossip_grpc.cli.command_classes import Command
from gossip_grpc.common import paths

_PACKAGE = Path(__file__).parents[1]


@click.command(cls=Command)
@click.argument("directory", type=click.Path(file_okay=False, allow_dash=True))
def proto(directory: str) -> None:
    """Write the API's .proto files and gRPC service config to DIRECTORY.

    The files are gossip/v1/*.proto and service_config.json, which retries the calls that are always safe to retry.
    Earlier copies are overwritten. If DIRECTORY is -, a tar archive of a directory named proto goes to stdout.

    Examples:
      gossip-grpc proto proto
      kubectl exec gossip-grpc-0 -- gossip-grpc proto - | tar -xf -
    """
    files = _read_schema()
    if directory == "-":
        _print_archive(files)
        return
    for name, content in files.items():
        path = Path(directory, name)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)
    click.echo(f"wrote {len(files)} files to {directory}")


def _read_schema() -> dict[str, bytes]:
    """Return the files that clients need, by relative path."""
    root = _PACKAGE / "proto"
    if not paths.is_dir(root):  # a checkout has the schema next to the package
        root = _PACKAGE.parent / "proto"
    files = [*sorted(root.glob("gossip/v1/*.proto")), root / "service_config.json"]
    return {path.relative_to(root).as_posix(): path.read_bytes() for path in files if not path.name.startswith("peer")}


def _print_archive(files: dict[str, bytes]) -> None:
    if sys.stdout.isatty():
        raise click.UsageError("stdout is a terminal. Pipe the archive to `tar -xf -`, or name a directory.")
    with tarfile.open(fileobj=sys.stdout.buffer, mode="w|", encoding="utf-8") as archive:
        for name, content in files.items():
            member = tarfile.TarInfo(f"proto/{name}")
            member.size = len(content)
            member.mtime = int(time.time())  # so that build tools regenerate their stubs
            archive.addfile(member, io.BytesIO(content))
