"""Runs the scripts of this folder on two versions of the package, and lists the differences between their results."""

import compileall
import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

from tests.compatibility.differential.accepted import ACCEPTED
from tests.compatibility.differential.callers import USED_FIELDS
from tests.compatibility.differential.client_calls import list_client_methods
from tests.compatibility.differential.fields import (
    METHODS,
    is_between_nodes,
    list_possible_fields,
    list_repeated_fields,
)
from tests.compatibility.differential.list_calls import SECOND_ITEM
from tests.compatibility.differential.observations import SECONDS
from tests.support.ports import free_ports
from tests.support.releases import ROOT, unpack

FOLDER = Path(__file__).parent

SCRIPT_TIMEOUT = 600

LINGER = 62
"""Seconds after which a node reports its unconfirmed writes as a problem, with a margin."""

MAX_WORK_FACTOR, WORK_MARGIN = 3, 0.002
"""A call may take this many times the CPU time, plus these seconds. That finds a scan even on a loaded machine."""

TIME_MARGIN = 45
"""Seconds by which two times may differ, because the runs are not in step. The TTLs of the calls are far longer."""

HOW_TO_COVER = (
    'Add `node.call("Service.Method", "label", field=value)` with a valid request to `use_new_fields` in '
    "differential/option_calls.py. A repeated field also needs a scenario in list_calls.py, and a method of the "
    "client a call in client_calls.py. `python -m tests.compatibility.differential --quick` runs the comparison."
)

Results = dict[str, Any]


class Difference(NamedTuple):
    """A value that differs. `where` is the name of the call, followed by the path within its result."""

    where: str
    expected: object
    found: object

    def __str__(self) -> str:
        return f"{self.where}: {self.expected!r:.200} -> {self.found!r:.200}"


def unpack_package(commit: str, folder: Path) -> Path:
    """Return a folder with the package of a commit."""
    (tree := folder / commit).mkdir()
    unpack(commit, tree, "gossip_grpc")
    compileall.compile_dir(tree, rx=re.compile("/lab/"), quiet=2)  # once, and not in each of the processes
    return tree


def run_script(tree: Path, script: str, *arguments: object, **variables: str) -> Results:
    """Run a script of this folder on the package in `tree`."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("GOSSIP_", "COV"))}
    environment |= variables
    command = [sys.executable, str(FOLDER / script), *map(str, arguments)]
    options: dict[str, Any] = {
        "cwd": tree,
        "env": environment | {"PYTHONPATH": f"{tree}{os.pathsep}{ROOT}"},
        "timeout": SCRIPT_TIMEOUT,
    }
    result = subprocess.run(command, capture_output=True, text=True, check=False, **options)
    assert result.returncode == 0, f"{script} has failed on {tree}:\n{result.stderr[-3000:]}"
    return json.loads(result.stdout)


def find_differences(expected: Any, found: Any, where: str = "") -> Iterator[Difference]:
    """Compare two results. A call or a field that only `found` has is no difference."""
    if isinstance(expected, dict) and isinstance(found, dict):
        for name, value in expected.items():
            if name == "CPU seconds":
                if found[name] > MAX_WORK_FACTOR * value + WORK_MARGIN:
                    yield Difference(f"{where}/{name}", round(value, 4), round(found[name], 4))
            elif name == SECONDS and name in found:
                if abs(found[name] - value) > TIME_MARGIN:
                    yield Difference(where, f"{value:.0f} s", f"{found[name]:.0f} s")
            elif name in found or not re.search(r": Peer\w+\.", name):  # the peer protocol may lose a method
                yield from find_differences(value, found.get(name, "missing"), f"{where}/{name}" if where else name)
    elif isinstance(expected, list) and isinstance(found, list) and len(expected) == len(found):
        for index, pair in enumerate(zip(expected, found, strict=True)):
            yield from find_differences(*pair, f"{where}/{index}")
    elif expected != found:
        yield Difference(where, expected, found)


def list_uncovered(results: Results) -> list[str]:
    """Return the RPCs, fields, second items and client methods that a run has not used, and its endless watches."""
    succeeded = {name.partition(": ")[2].partition(" ")[0] for name, seen in results.items() if "responses" in seen}
    names = {name for name in METHODS if not is_between_nodes(name)}
    fields = {field for name in names for field in list_possible_fields(METHODS[name].input_type)}
    stuck_watches = {name for name, seen in results.items() if "has ended" in seen and not seen["has ended"]}
    seen = {name.removeprefix("cluster: "): one for name, one in results.items()}
    lists = {f"{SECOND_ITEM} {field}" for field in list_repeated_fields()}
    undecided = {name for name in lists if name not in seen or seen[name]["one"] == seen[name]["two"]}
    methods = {f"client method {name}" for name in list_client_methods()}
    uncalled = {name for name in methods if "result" not in seen.get(name, {})}
    return sorted((names - succeeded) | (fields - results[USED_FIELDS].keys()) | stuck_watches | undecided | uncalled)


def compare_nodes(old: Path, new: Path, linger: float = LINGER) -> tuple[list[Difference], Results]:
    """Return the differences between the nodes and clients of two trees, and the results of the new tree."""
    runs = [(tree, "node_calls.py", linger, *free_ports(6)) for tree in (old, new)]
    with ThreadPoolExecutor() as pool:
        before, after = pool.map(lambda run: run_script(*run), runs)
    return list(find_differences(before, after)), after


def compare_engines(tree: Path) -> list[Difference]:
    """Return how daemons with the nghttp2 engine differ from those with grpcio."""
    with ThreadPoolExecutor() as pool:
        runs = [
            pool.submit(run_script, tree, "node_calls.py", 0, *free_ports(6), GOSSIP_CLIENT_ENGINE=engine)
            for engine in ("grpcio", "nghttp2")
        ]
    return list(find_differences(runs[0].result(), runs[1].result()))


def compare_channels(old: Path, new: Path) -> tuple[list[Difference], list[Difference]]:
    """Return how the new `client.channel` differs from the old one, and how it differs from a plain channel.

    The plain channel is the specification, so a change towards it is no difference.
    """
    runs = [(old, "service"), (new, "service"), (new, "plain")]
    with ThreadPoolExecutor() as pool:
        before, after, plain = pool.map(lambda run: run_script(run[0], "channel_calls.py", run[1]), runs)
    deviating = {name: seen for name, seen in before.items() if after[name] != plain[name]}
    deviations = {one.where: one for one in find_differences(after, plain)}
    deviations = {where: Difference(where, one.found, one.expected) for where, one in deviations.items()}
    deviations |= {one.where: one for one in find_differences(plain, after)}
    return list(find_differences(deviating, after)), list(deviations.values())


def remove_accepted(differences: list[Difference], release: str) -> list[Difference]:
    """Return the differences from a release that accepted.py does not explain."""
    patterns = ACCEPTED.get(release, {})
    return [one for one in differences if not any(re.search(pattern, one.where) for pattern in patterns)]


def describe_differences(differences: list[Difference]) -> str:
    """List differences for a person, with at most three for each call."""
    by_call: dict[str, list[Difference]] = {}
    for one in differences:
        by_call.setdefault(one.where.partition("/")[0], []).append(one)
    return "\n".join(str(one) for found in by_call.values() for one in found[:3])
