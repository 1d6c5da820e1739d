"""Runs the shortest clients of docs/clients.md against a node. They reuse the builds of run.py, so run that first.

Usage: .venv/bin/python examples/clients/minimal.py [LANGUAGE...]
"""

import subprocess
import sys

from examples.clients.run import PHASE_TIMEOUT, choose
from gossip_grpc import testing

COMMANDS = {
    "typescript": ("node", "minimal.mjs"),
    "java": ("java", "-cp", "target/tour.jar:target/lib/*", "Minimal.java"),
    "rust": ("cargo", "run", "--locked", "--quiet", "--example", "minimal"),
}


def main() -> None:
    for language in choose()[0]:
        if language.name not in COMMANDS or language.missing():  # run.py reports missing tools
            continue
        with testing.cluster(1) as [node]:
            command = [*COMMANDS[language.name], node.client_address]
            output = subprocess.check_output(command, cwd=language.directory, text=True, timeout=PHASE_TIMEOUT)
            if output != "hello\n" or [entry.value for entry in node.kv.list()] != ["hello"]:
                sys.exit(f"{language.name}: the shortest client has not written and printed hello: {output!r}")
        print(f"{language.name}: the shortest client works")


if __name__ == "__main__":
    main()
