"""The package can be imported with any protobuf that pip may install beside it."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

import gossip_grpc
from tests.support.processes import DEADLINE

WITH_OLDEST_RUNTIME = """
import os
import google.rpc.error_details_pb2, google.rpc.status_pb2, google.protobuf.descriptor_pb2
from google.protobuf import runtime_version
runtime_version.MAJOR, runtime_version.MINOR, runtime_version.PATCH = 5, 27, 2
before = dict(os.environ)
import gossip_grpc.process.runtime.standard_services
gossip_grpc.process.runtime.standard_services.import_reflection()
assert not [name for name in os.environ.keys() - before if "PROTOBUF" in name]
"""


@pytest.mark.real
def test_the_standard_services_load_with_an_older_runtime_than_they_demand():
    subprocess.run([sys.executable, "-c", WITH_OLDEST_RUNTIME], check=True, timeout=DEADLINE)


def test_no_other_module_imports_them_directly():
    sources = Path(gossip_grpc.__file__).parent.rglob("*.py")
    direct = [path.name for path in sources if re.search(r"(from|import) grpc_(health|reflection)", path.read_text())]
    assert direct == ["standard_services.py"]


@pytest.mark.real
def test_a_client_leaves_the_schema_of_reflection_to_its_application():
    program = "from gossip_grpc import AsyncClient, Client\nimport sys\n"
    program += "assert 'grpc_reflection.v1alpha.reflection_pb2' not in sys.modules"
    subprocess.run([sys.executable, "-c", program], check=True, timeout=DEADLINE)
