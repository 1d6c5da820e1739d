"""While a member runs the last release, `cas` reads a key first, and the voters check that it has not changed since."""

import pytest

from gossip_grpc.node.web.consul import keys
from tests.node.web.consul.calls import get, put, send
from tests.support.levels import announce_level


@pytest.mark.parametrize("method", ["PUT", "DELETE"])
async def test_cas_loses_to_a_write_that_follows_its_read(node, monkeypatch, method):
    async def find_and_overwrite(request, *, is_linearizable, original=keys._find_entry):  # noqa: SLF001  no client can time this
        found = await original(request, is_linearizable=is_linearizable)
        await node.kv.put("leader", "rival")
        return found

    announce_level(node, 13)
    await put(node, "kv/leader", b"first")
    index = (await get(node, "kv/leader")).version
    monkeypatch.setattr(keys, "_find_entry", find_and_overwrite)
    assert (await send(node, method, f"kv/leader?cas={index}", b"late")).document is False
    assert (await node.kv.get("leader")).value == "rival"
