"""A name that a later release adds never hides the same name in an application's subclass."""

import pytest

from gossip_grpc import AsyncClient, BlockingNode, Client, Node
from tests.client.facade import CALLERS
from tests.support.nodes import config

FIRST_RELEASE = """address addresses client_address config counter dns_address event failure http_address kv limits
peer_address session set started storage timeout"""
"""The attributes and properties of 0.1.0. Never extend this list."""


def create(kind):
    return kind(config()) if issubclass(kind, Node | BlockingNode) else kind()


def list_new_names(kind):
    properties = {name for name in dir(kind) if isinstance(getattr(kind, name, None), property)}
    names = {name for name in (*vars(create(kind)), *properties) if not name.startswith("_")}
    assert "query" in names
    return names - set(FIRST_RELEASE.split())


@pytest.mark.parametrize("kind", CALLERS)
def test_a_subclass_keeps_its_methods(kind):
    for name in list_new_names(kind):
        subclass = type("Subclass", (kind,), {name: lambda _: "own"})
        assert getattr(create(subclass), name)() == "own"


@pytest.mark.parametrize("kind", CALLERS)
def test_a_subclass_keeps_attributes_that_it_sets_before_the_constructor_runs(kind):
    names = list_new_names(kind)

    class Subclass(kind):
        def __init__(self, *args):
            for name in names:
                setattr(self, name, "own")
            super().__init__(*args)

    created = create(Subclass)
    assert {name: getattr(created, name) for name in names} == dict.fromkeys(names, "own")


async def test_a_node_runs_although_its_subclass_uses_the_names_of_components():
    class Worker(Node):
        background = driver = running = "own"

    async with Worker(config()) as node:
        await node.kv.put("key", "value")
        assert (await node.status()).ready
        assert node.background == node.driver == node.running == "own"


@pytest.mark.parametrize("kind", [Client, AsyncClient])
def test_new_private_attributes_of_a_client_have_a_prefix(kind):
    plain = {name for name in vars(kind()) if name.startswith("_") and not name.startswith("_gossip_")}
    assert plain <= {"_session", "_targets", "_user_channel"}
