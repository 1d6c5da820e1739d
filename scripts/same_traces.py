"""Shows that a refactoring changed nothing: the simulator's trace of each seed is equal on a commit and on this tree.

Run it as `make same-traces FROM=COMMIT SEEDS=0..11`. Each seed has a schedule with one site, and one with several. The
traces are kept in build/same-traces/, where those of a commit are reused.
"""

# ruff: noqa: T201  # a command prints its results

import argparse
import hashlib
import os
import shutil
import subprocess
import sys
import tempfile
from itertools import zip_longest
from pathlib import Path

ROOT = Path(__file__).parent.parent
TRACES = ROOT / "build/same-traces"


def write_traces(paths: list[Path]) -> None:
    """Run the schedule that each path names, such as `sites-7`, with the package on the import path."""
    from gossip_grpc.lab.sim import actions, check, generate, schedule, trace  # noqa: PLC0415  # of either tree
    from gossip_grpc.lab.sim.sites.generate import generate_sites  # noqa: PLC0415

    for path in paths:
        kind, seed = path.name.split("-")
        parsed = schedule.parse((generate_sites if kind == "sites" else generate.generate)(int(seed)))
        events: list[object] = []
        world = actions.Simulation(parsed, int(seed), trace=trace.TraceRecorder(events.append))
        check._run_to_the_end(world, parsed)  # noqa: SLF001  # earlier commits have no public name for it
        path.write_text("".join(f"{line!r}\n" for line in (*events, *world.failures)), encoding="utf-8")


def trace_tree(tree: Path, folder: Path, names: list[str]) -> None:
    """Write the traces that a folder lacks, in a process that imports the package from `tree`."""
    folder.mkdir(parents=True, exist_ok=True)
    if missing := [str(folder / name) for name in names if not (folder / name).exists()]:
        env = os.environ | {"PYTHONPATH": str(tree), "PYTHONSAFEPATH": "1"}
        subprocess.run([sys.executable, __file__, "--write", *missing], env=env, check=True)


def trace_commit(commit: str, names: list[str]) -> Path:
    """Write the traces of a commit, and return their folder."""
    package = subprocess.check_output(["git", "rev-parse", f"{commit}:gossip_grpc"], cwd=ROOT, text=True).strip()
    archive = subprocess.check_output(["git", "archive", commit, "gossip_grpc"], cwd=ROOT)
    with tempfile.TemporaryDirectory() as tree:
        subprocess.run(["tar", "--extract", "--directory", tree], input=archive, check=True)
        trace_tree(Path(tree), TRACES / package, names)
    return TRACES / package


def compare_traces(before: Path, after: Path) -> bool:
    """Print the hash of two equal traces, or their first difference. Returns whether they are equal."""
    old, new = before.read_bytes(), after.read_bytes()
    for number, (was, now) in enumerate(zip_longest(old.splitlines(), new.splitlines(), fillvalue=b"the end"), 1):
        if was != now:
            print(f"{after.name:10} differs from event {number}:\n  - {was.decode()}\n  + {now.decode()}")
            return False
    print(f"{after.name:10} {hashlib.sha256(new).hexdigest()[:16]} {len(new.splitlines()):7,} events")
    return True


def main() -> int:
    """Compare the traces, and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("commit", nargs="?", default="HEAD")
    parser.add_argument("--seeds", default="0..11", metavar="FIRST..LAST")
    parser.add_argument("--write", nargs="+", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.write:
        write_traces(options.write)
        return 0
    first, _, last = options.seeds.partition("..")
    if not (first.isdigit() and last.isdigit() and int(first) <= int(last)):
        parser.error(f"{options.seeds!r} is not a range of seeds, such as 0..11")
    names = [f"{kind}-{seed}" for kind in ("plain", "sites") for seed in range(int(first), int(last) + 1)]
    before, after = trace_commit(options.commit, names), TRACES / "tree"
    shutil.rmtree(after, ignore_errors=True)
    trace_tree(ROOT, after, names)
    equal = sum(compare_traces(before / name, after / name) for name in names)
    print(f"{equal} of {len(names)} traces are the same as on {options.commit}")
    return int(equal < len(names))


if __name__ == "__main__":
    sys.exit(main())
