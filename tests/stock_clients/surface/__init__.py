"""The frozen surface of the TypeScript and Java libraries. `buf breaking` guards their generated stubs."""

import re
import subprocess
from pathlib import Path

FOLDER = Path(__file__).parent


def list_typescript(library):
    return set(subprocess.check_output(["node", FOLDER / "typescript.cjs"], cwd=library, text=True).splitlines())


def list_java(library):
    """The result types are included, because compiled programs link against them."""
    listing = subprocess.check_output(
        ["javap", "-public", *library.glob("target/classes/io/gossip/client/*")], text=True
    )
    names = set()
    for head, name, body in re.findall(
        r"^(public [\w ]*class io\.gossip\.client\.(\S+).*?) \{\n(.*?)\}", listing, re.MULTILINE | re.DOTALL
    ):
        names |= {head, *(f"{name}: {line.strip().replace('synchronized ', '')}" for line in body.splitlines())}
    return names
