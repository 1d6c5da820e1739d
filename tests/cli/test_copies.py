"""With `--copies`, a command that writes succeeds only once other members have the write."""

import pytest

from tests.cli.test_conditional import run
from tests.support.nodes import blocking_cluster

pytestmark = pytest.mark.real

WRITES = [
    "kv put sale 1",
    "kv delete old",
    "kv create new 1",
    "counter add sales",
    "counter delete visits",
    "set add buyers ada",
    "event publish sales 1",
    "service maintenance start --node-id n1 --reason test",
]


@pytest.mark.parametrize("command", WRITES)
def test_a_write_with_too_few_copies_fails_and_says_that_it_was_applied(command):
    with blocking_cluster(2) as (first, _):
        first.kv.put("old", "1")
        first.counter.add("visits")
        result = run(first, f"{command} --copies 2 --timeout 1s")
        assert (result.exit_code, result.stdout) == (3, "")
        assert "the write was applied" in result.stderr


def test_another_member_has_the_write_when_the_command_ends():
    with blocking_cluster(2) as (first, second):
        assert run(first, "kv put sale 1 --copies 1 --timeout 30s").exit_code == 0
        assert second.kv.get("sale").value == "1"
        assert run(first, "kv put never 1 --copies 0").exit_code == 2


def test_a_load_waits_for_its_copies(tmp_path):
    (file := tmp_path / "keys.json").write_text('{"sale": "1"}')
    with blocking_cluster(2) as (first, _):
        result = run(first, f"kv load '{file}' --map --copies 2 --timeout 1s")
        assert (result.exit_code, "the write was applied" in result.stderr) == (3, True)
