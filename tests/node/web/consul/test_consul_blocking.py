"""An ended blocking query is freed at once. The daemon freezes long-lived objects, which no collection then frees."""

import gc
import weakref

from tests.node.web.consul.calls import block, get, put
from tests.support.nodes import cluster, until


async def test_an_ended_query_is_freed_without_a_garbage_collection() -> None:
    async with cluster(1, http_listen="127.0.0.1:0") as (node,):
        waiting = await block(node, "kv/a?stale&", await get(node, "kv/a?stale"))
        [group] = map(weakref.ref, node._http._consul._blocking._groups.values())  # noqa: SLF001  no client sees it
        gc.disable()
        try:
            await put(node, "kv/a", b"new")
            assert (await waiting).status == 200
            await until(lambda: node.watchers.count == 0)
            await get(node, "kv/a?stale")
            assert group() is None
        finally:
            gc.enable()
