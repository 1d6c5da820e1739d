"""A node builds a service's list once for each change, and never serves an older one."""

from gossip_grpc.node.web.consul.entries import CatalogView
from gossip_grpc.node.web.consul.kept_results import MAX_KEPT_BYTES, KeptResults
from tests.node.web.consul.calls import get, put, register, wait_for


async def test_a_list_is_built_again_only_after_a_change_of_its_service_or_its_machine(node, monkeypatch):
    async def count(query=""):
        return len((await get(node, f"health/service/web?passing{query}")).document)

    def list_entries(view, service, original=CatalogView.list_entries):
        built.append(service)
        return original(view, service)

    await register(node, Tags=["blue"], Check={"TTL": "1h", "Status": "passing"})
    await wait_for(node, "catalog/services")
    built = []
    monkeypatch.setattr(CatalogView, "list_entries", list_entries)
    assert [await count(), await count("&tag=green"), await count()] == [1, 0, 1]
    await register(node, "db")
    assert (await count(), built) == (1, ["web"] * 2)
    for change, wanted in (
        ("maintenance?enable=true", 0),
        ("maintenance?enable=false", 1),
        ("check/fail/service:web", 0),
    ):
        await put(node, f"agent/{change}")
        assert await count() == wanted


def test_the_oldest_results_make_room():
    kept, stamp = KeptResults(), object()
    for name in "abbc":
        kept.add(name, stamp, name, MAX_KEPT_BYTES * 2 // 5)
    kept.add("huge", stamp, "huge", MAX_KEPT_BYTES)
    assert [kept.find(name, stamp) for name in ("a", "b", "c", "huge")] == [None, "b", "c", None]
    kept.scale(0.5)
    assert [kept.find(name, stamp) for name in "bc"] == [None, "c"]
