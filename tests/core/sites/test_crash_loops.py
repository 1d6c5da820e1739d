"""A node that keeps crashing while its site is offline leaves a bounded number of origins and counter shares."""

import pytest

from gossip_grpc.core.model.records import Kind
from gossip_grpc.core.node.lifecycle import MAX_CRASHED_GENERATIONS
from tests.core.sites.worlds import BRANCHES, SiteWorld

CRASHES = 55


@pytest.mark.long
@pytest.mark.no_cover
def test_a_crash_loop_at_an_offline_site_is_bounded_and_loses_no_saved_increment():
    starts = range(20, 20 + 16 * CRASHES, 16)
    loop = "".join(
        f"at {start}s crash n3 disk\nat {start + 1}s restart n3\n"
        f"at {start + 14}s n3 add sales 1\nat {start + 14}s n3 put sale{start} v\n"
        for start in starts
    )
    world = SiteWorld(4, f"{BRANCHES}at 1s disk n3 10ms\nat 15s down a b\n{loop}at {starts.stop}s up a b")
    world.advance(starts.stop + 120)
    for host in world.live_hosts():
        store = host.store
        origins = [origin for origin in store.coverage.origins() if origin.node_id == "n3"]
        shares = [record for record in store.counters.all_records("sales") if record.kind is Kind.COUNTER_SHARE]
        assert len(shares) <= len(origins) == MAX_CRASHED_GENERATIONS < CRASHES, host.name
        assert store.counters.value("sales") == CRASHES, host.name
    assert all(len(world.holders(f"sale{start}")) == 4 for start in starts)
