"""The engine has one clock, which every input sets."""

import inspect
from contextlib import suppress

import pytest

from gossip_grpc.core.engine import Engine
from tests.support.samples import new_engine

INPUTS = [
    name
    for name, method in inspect.getmembers(Engine, inspect.isfunction)
    if not name.startswith("_") and "now" in inspect.signature(method).parameters
]


@pytest.mark.parametrize("name", INPUTS)
@pytest.mark.parametrize("is_positional", [True, False])
def test_every_input_sets_the_clock_before_it_reads_its_arguments(name: str, is_positional: bool) -> None:
    engine = new_engine()
    method = getattr(engine, name)
    signature = inspect.signature(method)
    arguments = dict.fromkeys(signature.parameters) | {"now": 0.25}
    bound = signature.bind(**arguments)
    with suppress(Exception):  # the other arguments are None
        method(*bound.args, **bound.kwargs) if is_positional else method(**arguments)
    assert engine.store.now == 0.25
