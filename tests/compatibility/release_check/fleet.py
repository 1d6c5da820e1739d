"""`make test-fleet`: 1,000 clients of three nodes lose no instance in a deploy, or when a node is killed or hangs.

The nodes have the Helm chart's production settings, with TLS and tokens.
It needs both cores of a quiet machine, so it is a program and not a test among others.
"""

import math
import os
import subprocess
import sys
import tempfile
from pathlib import Path

from bench import production
from bench.peers import programs

MUST_BE_ZERO = (
    "a server is killed: instances lost, %",
    "a server hangs: instances lost, %",
    "failed watches and registrations",
)


def find_failures(output: str) -> list[str]:
    """Return the figures that are missing or wrong. The fleet reports a wait that it has given up as infinite."""
    figures = {name: float(value) for name, value in (line.split("\t") for line in output.splitlines())}
    wrong = [name for name in MUST_BE_ZERO if figures.get(name) != 0]
    return wrong + [name for name, value in figures.items() if math.isinf(value)]


def main() -> str | None:
    node = Path(sys.executable).with_name("gossip-grpc")
    command = [
        programs.fleet(),
        f"-command={node}",
        "-tls",
        "-tokens",
        "-phases=flags,deploy,killed,hung",
        *sys.argv[1:],
    ]
    environment = os.environ | production.format_variables(production.read_settings())
    with tempfile.TemporaryDirectory() as folder:
        done = subprocess.run(
            command, cwd=folder, env=environment, stdout=subprocess.PIPE, text=True, timeout=900, check=False
        )
    sys.stdout.write(done.stdout)
    if done.returncode:
        return f"The fleet has exited with code {done.returncode}."
    return "".join(f"Failed: {name}\n" for name in find_failures(done.stdout)) or None


if __name__ == "__main__":
    sys.exit(main())
