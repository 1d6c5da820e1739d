"""Runs the same scenarios on two releases, and gives both verdicts: `python -m tests.field.compare --help`."""

import argparse
import asyncio
import shutil
import sys
import tempfile
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import product
from pathlib import Path

from tests.field.accepted import find_acceptance
from tests.field.builds import TREE, Build, build, is_known_release
from tests.field.deployments import DEPLOYMENTS
from tests.field.events import EVENTS
from tests.field.observations import Observations, locate_observations
from tests.field.regressions import Regression, find_idle_activities, find_regressions
from tests.support import networks
from tests.support.releases import RELEASES, ROOT

SIDES = ("before", "after")

RUNS = 3
"""How often a scenario runs while a regression remains in it."""

TIME_LIMIT = 29 * 60.0
"""Seconds after which the repetitions stop. Differences that remain then count as regressions."""

Scenario = tuple[str, str]
"""A deployment and an event."""


@dataclass(slots=True)
class Comparison:
    """Two releases, and the folder with the observations of each.

    Attributes:
        releases: a version, a commit or `TREE`, by side.
        jobs: how many deployments run at once.
        tell: prints the progress.
        time_limit: seconds after which no scenario is repeated.
    """

    releases: dict[str, str]
    scenarios: Sequence[Scenario]
    folder: Path
    runs: int = RUNS
    jobs: int = 1
    tell: Callable[[str], object] = print
    time_limit: float = TIME_LIMIT

    def clear(self, reused: Collection[str] = ()) -> None:
        """Delete the stored observations, except those of the reused sides."""
        for side, release in self.releases.items():
            label = self.folder / side / "release"
            if side not in reused:
                shutil.rmtree(label.parent, ignore_errors=True)
                label.parent.mkdir(parents=True)
                label.write_text(release)
            elif not label.exists() or label.read_text() != release:
                raise SystemExit(f"{label.parent} has no observations of {release}. Run without --reuse.")

    async def observe(self) -> None:
        """Run each scenario, and repeat it while it shows a regression. Stored runs are not repeated."""
        with tempfile.TemporaryDirectory(prefix="gossip-builds-") as folder:
            builds: dict[str, Build] = {}
            building, slots = asyncio.Lock(), asyncio.Semaphore(self.jobs)
            deadline = asyncio.get_running_loop().time() + self.time_limit

            async def observe_run(deployment: str, number: int) -> None:
                if due := self.find_due_events(deployment, number):
                    async with building:
                        for side in self.releases.keys() - builds.keys():
                            builds[side] = await asyncio.to_thread(build, self.releases[side], Path(folder, side))
                    async with slots:
                        await self._run_sides(builds, deployment, number, due)

            async def observe_deployment(deployment: str) -> None:
                await observe_run(deployment, 1)
                try:
                    async with asyncio.timeout_at(deadline):
                        for number in range(2, self.runs + 1):
                            await observe_run(deployment, number)
                except TimeoutError:
                    self.tell(f"The time limit has ended the repetitions of {deployment}. Continue with --reuse both.")

            async with asyncio.TaskGroup() as tasks:
                for deployment in dict(self.scenarios):
                    tasks.create_task(observe_deployment(deployment))

    def load(self, side: str, scenario: Scenario, runs: int) -> list[Observations]:
        """The stored observations among the first runs of a scenario."""
        paths = [locate_observations(self.folder / side, *scenario, number) for number in range(1, runs + 1)]
        return [Observations.load(path) for path in paths if path.exists()]

    def find_regressions(self, scenario: Scenario, runs: int) -> list[Regression]:
        """What is worse in all of the first runs of a scenario, and not intended."""
        return [found for found, reason in self._find_differences(scenario, runs) if reason is None]

    def _find_differences(self, scenario: Scenario, runs: int) -> list[tuple[Regression, str | None]]:
        """What is worse in all of the first runs of a scenario, with the reason if that is intended."""
        differences = find_regressions(*(self.load(side, scenario, runs) for side in SIDES))
        return [(found, find_acceptance(self.releases["before"], scenario[1], found)) for found in differences]

    def report(self) -> bool:
        """Print both verdicts, and return whether the later release passes."""
        before, after = self.releases.values()
        runs = {side: [run for one in self.scenarios for run in self.load(side, one, self.runs)] for side in SIDES}
        lasting = {one: self.find_regressions(one, self.runs) for one in self.scenarios}
        worse = [f"{'/'.join(one)}: {found}" for one, regressions in lasting.items() for found in regressions]
        worse += [f"{activity} never succeeded" for activity in find_idle_activities(*runs.values())]
        repeated = {one: {found.subject for found in regressions} for one, regressions in lasting.items()}
        passing = [
            f"{'/'.join(one)}: {found}"
            for one in self.scenarios
            for found in self.find_regressions(one, 1)
            if found.subject not in repeated[one]
        ]
        (self.folder / "unconfirmed.txt").write_text("".join(f"{line}\n" for line in passing))
        violations = {side: _describe_violations(runs[side]) for side in SIDES}
        self._print_section(f"Violations of guarantees in {before}, for reference", violations["before"])
        self._print_section(f"Violations of guarantees in {after}", violations["after"])
        intended = [
            f"{'/'.join(one)}: {found}: {reason}"
            for one in self.scenarios
            for found, reason in self._find_differences(one, self.runs)
            if reason is not None
        ]
        self._print_section("Intended changes", intended)
        self._print_section(f"Worse in {after} than in {before} (the counts of each run)", worse)
        checks = sum(sum(run.checks.values()) for run in runs["after"])
        starved = sum(run.starved for run in runs["after"]) / len(runs["after"])
        self.tell(f"\n{len(self.scenarios)} scenarios, {len(runs['after'])} runs, {checks:,} checks of guarantees.")
        self.tell(f"A node was starved of CPU {starved:.0%} of the time, which suspends the guarantees about time.")
        self.tell(f"Differences that did not repeat: {len(passing)}, in {self.folder / 'unconfirmed.txt'}.")
        return not worse and not violations["after"]

    def _print_section(self, title: str, lines: Sequence[str]) -> None:
        self.tell(f"\n{title}: {len(lines) or 'none'}")
        for line in lines:
            self.tell(f"  {line}")

    def find_due_events(self, deployment: str, number: int) -> dict[str, list[str]]:
        """The events for which a side lacks this run, and needs it."""
        scenarios = [one for one in self.scenarios if one[0] == deployment]
        needed = [one for one in scenarios if number == 1 or self.find_regressions(one, number - 1)]
        due = {
            side: [one[1] for one in needed if not locate_observations(self.folder / side, *one, number).exists()]
            for side in SIDES
        }
        return {side: events for side, events in due.items() if events}

    async def _run_sides(self, builds: dict[str, Build], deployment: str, number: int, due: dict[str, list[str]]):
        """Run the processes of `side.py` in step."""
        processes = [
            await asyncio.create_subprocess_exec(
                *(sys.executable, "-m", "tests.field.side", self.folder / side, str(number)),
                *(builds[side].folder, builds["before"].folder, deployment, *events),
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
                cwd=ROOT,
                start_new_session=True,  # for an equal share of the CPU
            )
            for side, events in due.items()
        ]
        try:
            while waiting := {one: line for one in processes if (line := await one.stdout.readline())}:
                events = " and ".join({line.decode().strip() for line in waiting.values()})
                self.tell(f"{time.strftime('%T')} {deployment}/{events}, run {number}")
                for process in waiting:
                    process.stdin.write(b"\n")
        except BaseException:
            for process in processes:
                with suppress(ProcessLookupError):
                    process.terminate()
            raise
        finally:
            for process in processes:
                process.stdin.close()
            codes = [await process.wait() for process in processes]
        assert not any(codes), f"a side has failed in the deployment {deployment}"


def find_missing_tool() -> str | None:
    """Name a program that the comparison needs besides those of the networks, and that is not installed."""
    return next((f"{tool} is not installed" for tool in ("go", "haproxy") if not shutil.which(tool)), None)


def _describe_violations(runs: Sequence[Observations]) -> list[str]:
    return [
        f"{run.deployment}/{run.event}: {name}, {len(found)} of {run.checks[name]} checks: {found[0][:300]}"
        for run in runs
        for name, found in run.violations.items()
    ]


def _parse_names(table: Collection[str]) -> Callable[[str], list[str]]:
    def parse(text: str) -> list[str]:
        if unknown := set(text.split(",")) - set(table):
            raise argparse.ArgumentTypeError(f"{', '.join(unknown)} is unknown. Choose from {','.join(table)}.")
        return [name for name in table if name in text.split(",")]

    return parse


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.field.compare",
        description="Runs one application in every deployment on two releases, and reports what has become worse.",
        epilog="It needs root, Go, HAProxy and two quiet cores, and takes up to 30 minutes. tests/field/README.md "
        "describes the deployments and events. The exit code is 1 for a regression or a violated guarantee.",
    )
    parser.add_argument("before", nargs="?", default=[*RELEASES][-1], help="a version or commit (default %(default)s)")
    parser.add_argument("after", nargs="?", default=TREE, help="the same, or `tree` for the working tree (default)")
    for flag, table in (("--deployments", DEPLOYMENTS), ("--events", EVENTS)):
        parser.add_argument(flag, type=_parse_names(table), default=list(table), help=f"some of {','.join(table)}")
    parser.add_argument("--output", type=Path, default=ROOT / "build/field", help="for the observations (build/field)")
    parser.add_argument("--reuse", choices=("before", "both"), help="keep these sides' runs, and add only missing ones")
    parser.add_argument("--runs", type=int, default=RUNS, help="of a scenario with a regression (default %(default)s)")
    parser.add_argument("--jobs", type=int, default=1, help="deployments at once; each needs over a core (default 1)")
    parser.add_argument("--minutes", type=float, default=TIME_LIMIT / 60, help="limit for repetitions (%(default)g)")
    options = parser.parse_args()
    if min(options.runs, options.jobs) < 1:
        parser.error("--runs and --jobs must be at least 1")
    for release in (options.before, options.after):
        if not is_known_release(release):
            parser.error(f"{release} is no commit of this repository, and none of {', '.join([*RELEASES, TREE])}")
    if reason := networks.missing() or find_missing_tool():
        parser.error(reason)
    scenarios = [one for one in product(options.deployments, options.events) if EVENTS[one[1]].applies_to(one[0])]
    if not scenarios:
        parser.error("these events do not happen in these deployments")
    releases = dict(zip(SIDES, (options.before, options.after), strict=True))
    comparison = Comparison(releases, scenarios, options.output.resolve(), options.runs, options.jobs)
    comparison.time_limit = 60 * options.minutes
    comparison.clear(SIDES if options.reuse == "both" else [options.reuse])
    sys.stdout.reconfigure(line_buffering=True)
    asyncio.run(comparison.observe())
    return 0 if comparison.report() else 1


if __name__ == "__main__":
    sys.exit(main())
