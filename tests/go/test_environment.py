"""Python reads the variables as the table says that Go's tests check too."""

import json
from pathlib import Path

import pytest

from gossip_grpc.client.transport.environment import client_arguments
from gossip_grpc.common.instance_lists import zone_from_environment

CASES = json.loads((Path(__file__).parents[2] / "go/gossip/testdata/environment.json").read_text(encoding="utf-8"))


@pytest.mark.parametrize("case", CASES, ids=lambda case: case["name"])
def test_a_variable_is_read_as_in_go(case, monkeypatch):
    monkeypatch.setenv(f"GOSSIP_{case['name']}", case["value"])
    arguments = client_arguments()
    read = {"ADDRESS": arguments.get("address"), "TOKEN": [arguments.get("token")], "ZONE": [zone_from_environment()]}
    assert list(read[case["name"]]) == case["read"]
