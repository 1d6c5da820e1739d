"""The history journals and the backups of earlier releases open completely.

`history/COMMIT.tar.xz` has two data directories with a journal, and a file of `gossip-grpc backup`.
`history/COMMIT.json` has what the client of that commit read from them.
"""

import json
import time
from pathlib import Path
from typing import Any

import pytest

from gossip_grpc import Config, Node
from gossip_grpc.node.peers import seeds
from gossip_grpc.node.storage import backups
from tests.compatibility.stored import FOLDER, read, read_history, read_own_address
from tests.compatibility.stored.test_stored_data import extract_archive


@pytest.fixture(params=sorted(FOLDER.glob("history/*.json")), ids=lambda path: path.stem)
def recorded(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> dict[str, Any]:
    """Unpack a recording into `tmp_path`, set the wall clock to its time, and return its expected contents."""
    extract_archive(request.param.with_suffix(".tar.xz"), tmp_path)
    contents: dict[str, Any] = json.loads(request.param.read_text())
    began = contents["at"] - time.monotonic()
    monkeypatch.setattr(time, "time", lambda: began + time.monotonic())  # versions and values expire
    monkeypatch.setattr(seeds, "MAX_REMEMBERED_SEEDS", 0)  # other programs may have the recorded ports by now
    return contents


def open_node(directory: Path) -> Node:
    free = "127.0.0.1:0"
    config = Config(
        node_id="a",
        cluster="compat",
        data_dir=str(directory),
        peer_listen=free,
        advertise=read_own_address(directory),
        client_listen=free,
        history_prefixes=("h/",),
        bootstrap_window=0.1,
    )
    return Node(config)


@pytest.mark.parametrize("directory", ["history-stopped", "history-killed"])
async def test_every_version_in_the_journal_of_a_release_is_readable(
    recorded: dict[str, Any], directory: str, tmp_path: Path
) -> None:
    expected = recorded[directory]
    async with open_node(tmp_path / directory) as node:
        await node.wait_ready()
        assert await read_history(node, expected["versions"]) == expected


async def test_the_backup_of_a_release_restores_all_but_its_node_bound_values(
    recorded: dict[str, Any], tmp_path: Path
) -> None:
    expected = recorded["backup"]
    assert expected["kv"].pop("node/a") == ["bound to a", None, True]
    backups.restore(tmp_path / "backup.db", tmp_path / "restored")
    async with open_node(tmp_path / "restored") as node:
        await node.wait_ready()
        found = await read(node)
    assert {part: found[part] for part in expected} == expected
