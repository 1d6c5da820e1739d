"""The locks and the maintenance that three killed voters of a release have stored stay in force.

`voters/COMMIT.tar.xz` has their data directories, and `voters/COMMIT.json` has what a client read before the kill.
"""

import json
import time

import pytest

from gossip_grpc import Node
from gossip_grpc.node.peers import seeds
from tests.compatibility.stored import FOLDER, read_site
from tests.compatibility.stored.test_stored_data import extract_archive
from tests.support.nodes import config, settle
from tests.support.processes import DEADLINE


@pytest.fixture(params=sorted(FOLDER.glob("voters/*.json")), ids=lambda path: path.stem)
def recorded(request, tmp_path, monkeypatch):
    extract_archive(request.param.with_suffix(".tar.xz"), tmp_path)
    monkeypatch.setattr(seeds, "MAX_REMEMBERED_SEEDS", 0)  # other programs may have the recorded ports by now
    return json.loads(request.param.read_text())


def open_voter(folder, name, *others):
    return Node(config(name, *others, cluster="compat", data_dir=str(folder / name), initial_voters=("a", "b", "c")))


@pytest.mark.parametrize(("first", "second"), ["ab", "bc"])
async def test_any_two_voters_keep_a_hold_for_its_ttl_and_then_continue(recorded, tmp_path, first, second):
    stored_hold = recorded["hold"]
    started = time.monotonic()
    async with open_voter(tmp_path, first) as one, open_voter(tmp_path, second, one) as other:
        await settle(one, other)
        async with other.lock("released", wait=DEADLINE) as hold:  # this also completes the last write before the kill
            assert hold.token > recorded["released_token"]
        async with one.lock("held", wait=DEADLINE) as hold:
            assert time.monotonic() - started > stored_hold["ttl"] - 1  # the hold began just before the kill
            assert hold.token > stored_hold["token"]
        await settle(one, other)
        assert await read_site(one) == recorded["site"]
