"""The tutorial's commands print what its page shows, and its node merges and suspects as the product does."""

import argparse
import importlib
import os
import random
import re
import shutil
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossip_grpc.core.engine import Engine, EngineSettings
from gossip_grpc.core.members.phi_accrual import phi
from gossip_grpc.core.model.records import Member, Origin, value_of

pytestmark = pytest.mark.long

ROOT = Path(__file__).parents[2]
FOLDER = ROOT / "examples/learn"
BLOCKS = re.findall(r"```console\n(.*?)```", (ROOT / "docs/learn/index.md").read_text(), re.DOTALL)
NAMES = ("a", "b", "c")

MEASURED = r"(?<=step 0: )[1-5]?\d(?= of)|\d+\.\d|\d+(?= kB/s)"
"""The figures that differ between runs. Step 0 loses some visits."""


@pytest.fixture(scope="module")
def lessons():
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(FOLDER)
        yield {name: importlib.import_module(name) for name in ("cluster", "step4", "step5")}


def run_as_printed(text, folder):
    """Return the output of a console block's commands, and the output that the block shows."""
    shutil.copytree(FOLDER, folder, dirs_exist_ok=True)
    script = "\n".join(["set -e", *(line[2:] for line in text.splitlines() if line.startswith("$ "))])
    variables = os.environ | {"PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"}
    options = {"cwd": folder, "env": variables, "stdout": subprocess.PIPE, "text": True, "start_new_session": True}
    with subprocess.Popen(["bash", "-c", script], **options) as shell:
        try:
            output, _ = shell.communicate(timeout=500)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(shell.pid, signal.SIGKILL)
    assert shell.returncode == 0, output
    return output, re.sub(r"^\$ .*\n", "", text, flags=re.MULTILINE)


@pytest.mark.parametrize("step", range(1, 6))
def test_each_step_cures_the_failure_of_the_one_before(step, tmp_path):
    output, shown = run_as_printed(BLOCKS[step - 1], tmp_path)
    assert re.sub(MEASURED, "N", output) == re.sub(MEASURED, "N", shown)
    assert (tmp_path / f"step{step}.svg").read_text().startswith("<?xml")
    if rates := list(map(int, re.findall(r"(\d+) kB/s", output))):
        assert rates[0] > 10 * max(rates[1:])


def test_the_readers_node_fails_until_it_has_the_steps_methods(tmp_path):
    [start] = re.findall(r"```py\n(.*?)```", (ROOT / "docs/learn/index.md").read_text(), re.DOTALL)
    (tmp_path / "mine.py").write_text(start.replace("from step0", "from step2"))
    experiment = "$ python experiment.py 3 mine.py\n"
    output, _ = run_as_printed(f"{experiment}$ cp step3.py mine.py\n{experiment}", tmp_path)
    assert re.findall(r"mine.py: (\d+) of 10 edits are lost", output) == ["5", "0"]


@pytest.mark.parametrize("page", ["learn/spread.md", "learn/rumors.md", "faults.md"])
def test_plots_go_into_the_current_folder_where_git_ignores_them(page):
    plots = re.findall(r"--plot (\S+)", (ROOT / "docs" / page).read_text())
    assert plots
    ignored = subprocess.check_output(["git", "check-ignore", *plots], cwd=FOLDER, text=True, timeout=60)
    assert ignored.split() == plots


def test_the_other_nodes_converge_after_grpcurl_has_inspected_the_killed_one(lessons, tmp_path):
    text = "".join(BLOCKS[5:])
    for port, address in zip(("9001", "9002", "9003"), lessons["cluster"].find_addresses(3), strict=True):
        text = re.sub(rf"\b{port}\b", address.partition(":")[2], text)
    output, shown = run_as_printed(text, tmp_path)
    assert output == shown


def test_the_node_is_small_and_imports_nothing_of_the_product():
    assert sum(len(path.read_text().splitlines()) for path in FOLDER.glob("step*.py")) < 300
    assert not any("gossip_grpc" in path.read_text() for path in FOLDER.glob("*.py"))


def create_nodes(lessons):
    """Return, for each name, the tutorial's node and the product's engine with a logical clock."""
    pairs = {}
    for name in NAMES:
        node = lessons["step5"].Node(argparse.Namespace(address=name, join=[], skew=0.0))
        engine = Engine(Origin(name, 1), Member(1, f"{name}:1"), EngineSettings(), random.Random(1), 0.0)
        engine.store.clock.uses_wall_time, node.clock = False, engine.store.clock.time
        pairs[name] = node, engine
    return pairs


def pull(pairs, source, target):
    (node, engine), (other_node, other_engine) = pairs[target], pairs[source]
    node.merge(other_node.build_delta_for(node.build_digest()))
    engine.store.merge([one for one in other_engine.store.records() if one.slot != one.origin.node_id], 0.0)


STEPS = st.lists(st.tuples(st.sampled_from(NAMES), st.sampled_from([*NAMES, "x", "y"])), max_size=40)
"""A node, and either a peer to pull from or a key to change."""


@given(steps=STEPS)
def test_the_counter_merges_as_the_products_does(lessons, steps):
    pairs = create_nodes(lessons)
    for name, action in steps:
        node, engine = pairs[name]
        if action in NAMES:
            pull(pairs, action, name)
        else:
            node.add_visit()
            engine.writes.add("visits", 1, 0.0)
        assert node.count_visits() == engine.store.counters.value("visits")


@given(steps=STEPS)
def test_keys_merge_as_the_products_do(lessons, steps):
    pairs = create_nodes(lessons)
    for number, (name, action) in enumerate(steps):
        node, engine = pairs[name]
        if action in NAMES:
            pull(pairs, action, name)
        else:
            node.write(action, str(number))
            engine.writes.put(action, str(number), 0.0)
        records = filter(None, map(engine.store.registers.get, "xy"))
        expected = {record.slot: (value_of(record), record.clock) for record in records}
        assert {key: (entry.value, entry.clock) for key, entry in node.entries.items()} == expected


@given(silence=st.floats(0, 60), mean=st.floats(0.01, 10), deviation=st.floats(0.01, 5))
def test_phi_is_the_products(lessons, silence, mean, deviation):
    expected = phi(silence, mean, deviation)
    assert lessons["step4"].compute_phi(silence, mean, deviation) == pytest.approx(expected, abs=1e-9)
