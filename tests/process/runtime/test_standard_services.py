"""The package shares gRPC's standard services with its application."""

import subprocess
import sys

import pytest

from tests.support.processes import DEADLINE


@pytest.mark.real
def test_a_client_leaves_the_schema_of_reflection_to_its_application():
    program = "from gossip_grpc import AsyncClient, Client\nimport sys\n"
    program += "assert 'grpc_reflection.v1alpha.reflection_pb2' not in sys.modules"
    subprocess.run([sys.executable, "-c", program], check=True, timeout=DEADLINE)
