"""Code outside the core stays outside the engine."""

import ast
import re

import pytest

from tests.test_imports import sources

COMPONENT = re.compile(
    r"engine\.(membership|reachability|broadcast|failure_detection|quorum|sync|write_order|lifecycle|past_members"
    r"|scheduler|loop_lag|store\.(write|merge|forget|purge|expire))$"
)


def find_intrusions(source):
    """Uses of a component that bypass the inputs and the view, and assignments to anything but the statistics."""
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Attribute):
            text = ast.unparse(node)
            if COMPONENT.search(text) or (isinstance(node.ctx, ast.Store) and re.search(r"engine\.(?!stats\.)", text)):
                yield text


def test_outside_code_uses_only_the_inputs_and_views_of_the_engine():
    # The simulator's checks inspect the insides, and the limiter has an engine of another kind.
    exempt = ("gossip_grpc.core", "gossip_grpc.lab.sim", "gossip_grpc.client")
    outside = {name: source for name, source in sources().items() if not name.startswith(exempt) and "engine" in source}
    assert [(name, text) for name, source in outside.items() for text in find_intrusions(source)] == []


@pytest.mark.parametrize("source", ["node.engine.writes.guard = f", "self._engine.membership.refresh(0)"])
def test_an_intrusion_is_found(source):
    assert list(find_intrusions(source))
