"""Shows the failure that a step cures: the same experiment runs on the previous step's nodes, and then on its own.

python experiment.py 1             prints both results, and draws step1.svg
python experiment.py 1 mine.py     runs your own node in place of step1.py
"""

import argparse
import statistics
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

import matplotlib as mpl
from cluster import TIMEOUT, Process, connect_all, find_addresses, start_nodes, wait_until
from matplotlib.figure import Figure
from step0 import INTERVAL
from step4 import THRESHOLD

Lines = dict[str, Sequence[tuple[float, float]]]


class Step(NamedTuple):
    name: str
    program: Path
    patience: float
    """Seconds to wait for the cure, which this program may lack."""
    is_previous: bool = False


def have_converged(nodes: list[Process]) -> bool:
    first, *others = (node.read_state() for node in nodes)
    return all((other.shares, other.entries) == (first.shares, first.entries) for other in others)


def count_visits(step: Step) -> Lines:
    points = [(0, 0)]
    with start_nodes(step.program, connect_all(3)) as nodes:
        for visits in range(6, 61, 6):
            for node in nodes * 2:
                node.add_visit()
            wait_until(lambda: have_converged(nodes))
            points.append((visits, nodes[0].read_state().visits))
    print(f"{step.name}: {points[-1][1]} of 60 visits are counted")
    return {f"{step.name}": points}


def lose_the_seed(step: Step) -> Lines:
    seed, *others = find_addresses(4)
    with start_nodes(step.program, [[seed], *([address, seed] for address in others)]) as (first, writer, *readers):
        wait_until(lambda: len(writer.read_state().live_peers) == 3, step.patience)
        first.kill()
        writer.put("banner", "sale")
        start, points = time.monotonic(), [(0.0, 1)]

        def count_informed() -> int:
            count = 1 + sum("banner" in node.read_state().entries for node in readers)
            points.append((time.monotonic() - start, count))
            return count

        wait_until(lambda: count_informed() == 3 and points[-1][0] > 1, step.patience)
    print(f"{step.name}: without the seed, a write reaches {points[-1][1]} of 3 nodes")
    return {f"{step.name}": [point for point in points if point[0] <= 1]}


def edit_with_a_slow_clock(step: Step) -> Lines:
    commands, points = connect_all(2), [(0, 0)]
    commands[1].append("--skew=-600")
    with start_nodes(step.program, commands) as nodes:
        for version in range(1, 11):
            nodes[(version + 1) % 2].put("document", str(version))
            wait_until(lambda: have_converged(nodes))
            points.append((version, int(nodes[0].read_state().entries["document"].value)))
    print(f"{step.name}: {sum(written != kept for written, kept in points)} of 10 edits are lost")
    return {f"{step.name}": points}


def kill_a_node(step: Step) -> Lines:
    with start_nodes(step.program, connect_all(3)) as (observer, healthy, victim):
        wait_until(lambda: len(observer.read_state().live_peers) == 2)
        time.sleep(25 * INTERVAL)  # the detector needs some samples
        victim.kill()
        start, samples = time.monotonic(), []

        def is_suspected() -> bool:
            samples.append((time.monotonic() - start, state := observer.read_state()))
            return victim.address not in state.live_peers

        result = "suspected" if wait_until(is_suspected, step.patience) else "still listed"
    print(f"{step.name}: the killed node is {result} after {samples[-1][0]:.1f} s")
    if step.is_previous:
        return {}
    peers = {"killed peer": victim.address, "healthy peer": healthy.address}
    lines: Lines = {name: [(at, state.phi[address]) for at, state in samples] for name, address in peers.items()}
    return lines | {"threshold": [(0, THRESHOLD), (samples[-1][0], THRESHOLD)]}


def time_one_write(nodes: list[Process], key: str) -> list[float]:
    """Return the rounds after which each further node has a new key."""
    nodes[0].put(key, "new")
    start, waiting, rounds = time.monotonic(), nodes[1:], [0.0]
    while waiting and time.monotonic() < start + TIMEOUT:
        time.sleep(0.02)
        waiting = [node for node in waiting if key not in node.read_state().entries]
        rounds += [(time.monotonic() - start) / INTERVAL] * (len(nodes) - len(waiting) - len(rounds))
    return rounds


def measure_traffic(step: Step) -> Lines:
    lines: Lines = {}
    for mode in ["push"] if step.is_previous else ["push", "pull", "push-pull"]:
        name = "everything to all" if step.is_previous else mode
        with start_nodes(step.program, connect_all(8, f"--mode={mode}")) as nodes:
            for number in range(100):
                nodes[0].put(f"key{number}", "x" * 100)
            wait_until(lambda: have_converged(nodes))
            start, before = time.monotonic(), sum(node.read_state().bytes for node in nodes)
            writes = [time_one_write(nodes, f"news{number}") for number in range(10)]
            rate = (sum(node.read_state().bytes for node in nodes) - before) / (time.monotonic() - start)
        rounds = [statistics.fmean(column) for column in zip(*writes, strict=True)]
        print(f"{step.name}, {name}: {rate / 1000:.0f} kB/s, and a write reaches all nodes in {rounds[-1]:.1f} rounds")
        lines[name] = list(zip(rounds, range(1, 9), strict=True))
    return lines


EXPERIMENTS: dict[int, tuple[Callable[[Step], Lines], str, str]] = {
    1: (count_visits, "visits", "visits counted"),
    2: (lose_the_seed, "seconds since the write", "nodes that have the write"),
    3: (edit_with_a_slow_clock, "version written", "version that the nodes keep"),
    4: (kill_a_node, "seconds since the kill", "phi"),
    5: (measure_traffic, "rounds since the write, mean of 10 writes", "nodes that have the write"),
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("step", type=int, choices=EXPERIMENTS)
    parser.add_argument("program", nargs="?", type=Path, help="your own version of that step")
    options = parser.parse_args()
    step, folder = options.step, Path(__file__).parent
    before = Step(f"step {step - 1}", folder / f"step{step - 1}.py", patience=3, is_previous=True)
    after = Step(f"step {step}", folder / f"step{step}.py", patience=TIMEOUT)
    if options.program:
        after = Step(options.program.name, options.program, patience=10)
    experiment, x_label, y_label = EXPERIMENTS[step]
    figure = Figure(figsize=(6.4, 3.2), layout="constrained")
    axes = figure.subplots()
    for name, points in (experiment(before) | experiment(after)).items():
        axes.plot(*zip(*points, strict=True), "--" if name == "threshold" else "-", label=name)
    axes.set(xlabel=x_label, ylabel=y_label)
    axes.set_ylim(bottom=0)
    axes.legend()
    with mpl.rc_context({"svg.fonttype": "none"}):
        figure.savefig(f"step{step}.svg", metadata={"Date": None})


if __name__ == "__main__":
    main()
