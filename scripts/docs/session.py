"""Regenerates the README's terminal picture from a real run: three nodes, a few commands, and a crash.

    .venv/bin/python -m scripts.docs.session

The nodes use the ports that the picture shows, 7946 to 7951, so these must be free.
"""

import io
import re
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from rich.console import Console
from rich.text import Text

from gossip_grpc import Client, UnavailableError
from gossip_grpc.client import MemberStatus

PICTURE = Path(__file__).parents[2] / "docs" / "images" / "session.svg"
PROGRAM = (sys.executable, "-m", "gossip_grpc")
WAIT_TIMEOUT = 60.0
"""Timeout in seconds for every wait."""

COLOURS = {r"\balive\b": "green", r"\bdead\b": "bold red"}


def start(number: int) -> subprocess.Popen[bytes]:
    """Start worker 1, 2 or 3. The later ones join the first."""
    peer, client = 7944 + 2 * number, 7945 + 2 * number
    flags = [
        "--node-id",
        f"worker-{number}",
        "--peer-listen",
        f"127.0.0.1:{peer}",
        "--client-listen",
        f"127.0.0.1:{client}",
    ]
    join = ["--join", "127.0.0.1:7946"] if number > 1 else []
    return subprocess.Popen([*PROGRAM, "node", "--in-memory", *flags, *join], stderr=subprocess.DEVNULL)


def wait(happened: Callable[[], bool]) -> None:
    """Wait until a condition holds."""
    end = time.monotonic() + WAIT_TIMEOUT
    while not happened():
        if time.monotonic() > end:
            sys.exit("timed out waiting for the nodes")
        time.sleep(0.1)


def show(console: Console, command: str) -> None:
    """Run a command, and draw it with its output."""
    printed = subprocess.run(
        [*PROGRAM, *shlex.split(command, comments=True)[1:]], capture_output=True, text=True, check=True
    )
    typed, hash_sign, comment = command.partition("  #")
    console.print(Text.assemble(("$ ", "green"), (typed, "bold"), (hash_sign + comment, "dim")))
    output = Text(printed.stdout.rstrip("\n"))
    for pattern, style in COLOURS.items():
        output.highlight_regex(pattern, style)
    if output:
        console.print(output)


def main() -> None:
    """Run the session, and write the picture."""
    console = Console(record=True, width=86, file=io.StringIO(), force_terminal=True, color_system="truecolor")
    nodes = [start(number) for number in (1, 2, 3)]
    try:
        with Client("127.0.0.1:7947") as client:

            def statuses() -> list[MemberStatus]:
                with suppress(UnavailableError):  # the node is still starting
                    return [member.status for member in client.members()]
                return []

            wait(lambda: statuses() == [MemberStatus.ALIVE] * 3)
            show(console, "gossip-grpc members")
            show(console, "gossip-grpc kv put flags/new-checkout on                            # at worker-1")
            show(console, "gossip-grpc kv get flags/new-checkout --address 127.0.0.1:7949      # at worker-2")
            show(console, "gossip-grpc counter add jobs/done 5 --address 127.0.0.1:7951        # at worker-3")
            nodes[2].send_signal(signal.SIGKILL)
            console.print(
                Text.assemble(("$ ", "green"), (f"kill -9 {nodes[2].pid}".ljust(68), "bold"), ("# worker-3", "dim"))
            )
            wait(lambda: MemberStatus.DEAD in statuses())
            show(console, "gossip-grpc members")
            show(console, "gossip-grpc counter get jobs/done")
    finally:
        for node in nodes:
            node.terminate()
        for node in nodes:
            node.wait()
    picture = console.export_svg(title="Three workers, no server", unique_id="session")
    # Use the reader's fonts, because some viewers do not show an SVG that loads a font from another host.
    PICTURE.write_text(re.sub(r"\s*@font-face \{.*?\}", "", picture, flags=re.DOTALL))


if __name__ == "__main__":
    main()
