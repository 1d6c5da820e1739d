"""The command: `python -m tests.field --help`."""

import argparse
import asyncio
import statistics
import sys

from tests.field.promises import PROMISES
from tests.field.run import Report, run
from tests.support import networks


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.field", description="Tries every promise on real nodes.")
    parser.add_argument("--seconds", type=float, default=60.0, help="how long; the act that has begun is played out")
    parser.add_argument("--seed", type=int, default=0, help="of the faults and of what clients do (default 0)")
    parser.add_argument("--first", type=int, default=1, metavar="ACT", help="begin the schedule with this act")
    options = parser.parse_args()
    if reason := networks.missing():
        print(reason, file=sys.stderr)
        return 2
    report = asyncio.run(
        run(options.seed, seconds=options.seconds, first=options.first, tell=lambda line: print(line, flush=True))
    )
    tell(report)
    if report.broken:
        print(f"\nThe same faults again: make field SEED={options.seed} SECONDS={options.seconds:g}")
    return 1 if report.broken else 0


def tell(report: Report) -> None:
    """Print the result for each guarantee."""
    print(f"\n{'PROMISE':<15} {'TRIED':>8} {'BROKEN':>7}")
    for promise in PROMISES:
        name = promise.__name__
        print(f"{name:<15} {report.tried[name]:>8,} {len(report.broken.get(name, ())):>7,}  {promise.__doc__}")
    if report.agreed:
        median, most = statistics.median(report.agreed), max(report.agreed)
        print(
            f"\n{report.acts} acts; all nodes agreed {median:.1f} s after the last fault (median), {most:.1f} s at most"
        )


if __name__ == "__main__":
    sys.exit(main())
