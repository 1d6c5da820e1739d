"""Annotations are evaluated on demand, and may name lazy imports. The tools that evaluate them must still work."""

import inspect
import subprocess
import sys
import typing
from unittest import mock

import pytest

import gossip_grpc

CLASSES = [found for name in gossip_grpc.__all__ if inspect.isclass(found := getattr(gossip_grpc, name))]


@pytest.mark.parametrize("kind", CLASSES, ids=lambda kind: kind.__name__)
def test_a_public_class_can_be_inspected_and_mocked(kind):
    typing.get_type_hints(kind)
    for name, method in inspect.getmembers_static(kind, inspect.isfunction):
        if name == "__init__" or not name.startswith("_"):
            inspect.signature(method)
            typing.get_type_hints(method)
    mock.create_autospec(kind)


@pytest.mark.real
def test_importing_the_package_is_enough_to_name_a_class_as_the_reference_does():
    program = "import gossip_grpc.client; gossip_grpc.client.groups.KeyValue, gossip_grpc.client.queries.Queries"
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)
