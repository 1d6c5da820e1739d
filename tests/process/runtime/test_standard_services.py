"""The package works with any protobuf and grpcio that pip may install beside it."""

import subprocess
import sys
import tomllib

import pytest
from packaging.requirements import Requirement

from tests.support.processes import DEADLINE
from tests.support.releases import ROOT


def list_bounds(name):
    required = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]["dependencies"]
    return [each.specifier for each in map(Requirement, required) if each.name == name]


@pytest.mark.parametrize("version", ["5.27.2", "5.28.3", "6.30.0", "6.30.2"])
def test_the_bounds_exclude_a_protobuf_that_the_health_package_admits_but_cannot_load(version):
    """The code of grpcio-health-checking 1.71 needs protobuf 5.29, and that of 1.73 needs 6.31."""
    [bounds] = list_bounds("protobuf")
    assert version not in bounds


@pytest.mark.parametrize("version", ["1.68.1", "1.71.0", "1.73.0"])
def test_the_bounds_exclude_a_grpcio_that_never_reconnects(version):
    assert not any(version in bounds for bounds in list_bounds("grpcio"))


@pytest.mark.real
def test_a_client_leaves_the_schema_of_reflection_to_its_application():
    program = "from gossip_grpc import AsyncClient, Client\nimport sys\n"
    program += "assert 'grpc_reflection.v1alpha.reflection_pb2' not in sys.modules"
    subprocess.run([sys.executable, "-c", program], check=True, timeout=DEADLINE)
