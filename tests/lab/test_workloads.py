"""Each workload of `simulate check`, with a few fixed seeds or with those of `--seeds`."""

import pytest
from click.testing import CliRunner

from gossip_grpc.cli.root import root

FIXED_SEEDS, SEEDS_PER_SITE_SEED = range(10), 10

CHECK = root.get_command(None, "simulate").get_command(None, "check")
[WORKLOADS] = [option.type.choices for option in CHECK.params if option.name == "workload"]


@pytest.mark.parametrize("option", ["--sites", *(f"--workload={name}" for name in WORKLOADS)])
def test_generated_schedules_keep_every_guarantee(pytestconfig, option):
    seeds = pytestconfig.getoption("--seeds") or FIXED_SEEDS
    last = seeds[len(seeds) // SEEDS_PER_SITE_SEED if option == "--sites" else -1]  # sites take far longer
    command = f"simulate check {option} --seeds {seeds[0]}..{last}"
    result = CliRunner().invoke(root, f"{command} --jobs 1 --no-shrink", catch_exceptions=False)
    assert result.exit_code == 0, f"gossip-grpc {command}\n{result.output}"
