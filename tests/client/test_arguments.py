"""Plausible arguments either work as intended, or cause a warning or an error that explains the problem."""

from datetime import timedelta
from typing import Any

import pytest

from gossip_grpc import Client, ConfigError, InvalidArgumentError, Node
from tests.support.nodes import config


async def test_a_mapping_of_service_tags_keeps_its_values() -> None:
    async with Node(config()) as node, node.register("web", 80, tags={"team": "web", "v2": None}) as registration:
        assert set(registration.instance.tags) == {"team=web", "v2"}
        assert await node.resolve("web", tags={"team": "web"})
        assert not await node.resolve("web", tags={"team": "db"})


async def test_renew_rejects_a_ttl_of_zero() -> None:
    async with Node(config()) as node:
        with pytest.raises(InvalidArgumentError, match="ttl is 0 s"):
            await node.renew("web", 80, ttl=0)


@pytest.mark.parametrize(
    ("ttl", "problem"), [(-1, "negative"), (timedelta(seconds=-1), "negative"), (1e99, "too long")]
)
async def test_a_ttl_out_of_range_is_reported_as_out_of_range(ttl: Any, problem: str) -> None:
    async with Node(config()) as node:
        with pytest.raises(InvalidArgumentError, match=f"ttl is .* seconds, which is {problem}"):
            await node.kv.put("key", "value", ttl=ttl)


def test_an_address_variable_without_an_address_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GOSSIP_ADDRESS", ",")
    with pytest.raises(ConfigError, match=r"GOSSIP_ADDRESS: .* not ','"):
        Client.from_env()


@pytest.mark.parametrize(
    ("name", "value"), [("token", None), ("token", 7), ("security", True), ("address", 7), ("session", "abc")]
)
def test_a_client_argument_of_the_wrong_type_is_named(name: str, value: Any) -> None:
    with pytest.raises(InvalidArgumentError, match=name):
        Client(**{name: value})


async def test_empty_tags_do_not_select_all_members():
    async with Node(config()) as node:
        with pytest.raises(InvalidArgumentError, match="tags is empty"):
            await node.members(tags={})
