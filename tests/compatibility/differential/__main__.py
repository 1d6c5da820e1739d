"""Prints the differences between two versions, and exits with 1 if there are any."""

import argparse
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.compatibility.differential import compare
from tests.support.releases import LAST, ROOT

parser = argparse.ArgumentParser(prog="python -m tests.compatibility.differential", description=__doc__)
parser.add_argument("old", nargs="?", default=LAST, help="a commit; by default the last release")
parser.add_argument("new", nargs="?", help="a commit; by default the working tree")
parser.add_argument("--quick", action="store_true", help="leave out the channel, and the wait for late problems")
arguments = parser.parse_args()

with tempfile.TemporaryDirectory() as first, tempfile.TemporaryDirectory() as second, ThreadPoolExecutor() as pool:
    old = compare.unpack_package(arguments.old, Path(first))
    new = compare.unpack_package(arguments.new, Path(second)) if arguments.new else ROOT
    nodes = pool.submit(compare.compare_nodes, old, new, 0 if arguments.quick else compare.LINGER)
    changes, deviations = ([], []) if arguments.quick else compare.compare_channels(old, new)
    differences, results = nodes.result()

sections = {
    "Nodes and clients": compare.describe_differences(compare.remove_accepted(differences, arguments.old)),
    "client.channel": compare.describe_differences(changes),
    "client.channel against a plain channel": compare.describe_differences(deviations),
}
if not arguments.new and (uncovered := compare.list_uncovered(results)):
    sections["Unused RPCs and fields"] = "\n".join([*uncovered, compare.HOW_TO_COVER])
report = "".join(f"{heading}:\n{lines}\n\n" for heading, lines in sections.items() if lines)
sys.stdout.write(report or "No differences.\n")
sys.exit(bool(report))
