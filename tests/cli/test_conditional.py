"""The commands for conditional writes and confirmed copies."""

import json
import re
import shlex
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from gossip_grpc.cli.root import root
from gossip_grpc.testing import cluster


@pytest.fixture(scope="module")
def nodes():
    with cluster(2) as nodes:
        yield nodes


def run(node, command, **environment):
    return CliRunner().invoke(root, [*shlex.split(command), "--address", node.client_address], env=environment)


def editor(code):
    return {
        "VISUAL": shlex.join([sys.executable, "-c", f"import pathlib, sys; path = pathlib.Path(sys.argv[1]); {code}"])
    }


def test_a_failed_condition_has_its_own_exit_code(nodes):
    assert [run(node, "kv create logins/ann 7").exit_code for node in nodes] == [0, 7]
    write = re.search(r"write ID +(\S+)", run(nodes[1], "kv get logins/ann --details").stdout)[1]
    rename = f"kv apply --if logins/ann {write} --if-absent logins/anna --put logins/anna 7 --delete logins/ann"
    assert list(json.loads(run(nodes[1], f"{rename} --output json").stdout)["dots"]) == ["logins/ann", "logins/anna"]
    again = run(nodes[1], rename)
    assert (again.exit_code, "'logins/ann' has failed" in again.stderr) == (7, True)


def test_edit_keeps_the_expiry_and_adds_no_newline(nodes):
    nodes[1].kv.put("motd", "old", ttl=600)
    expires_at = nodes[1].kv.get("motd").expires_at
    assert run(nodes[1], "kv edit motd", **editor("path.write_text(path.read_text() + 'er' + chr(10))")).exit_code == 0
    entry = nodes[1].kv.get("motd")
    assert (entry.value, entry.expires_at) == ("older", pytest.approx(expires_at, abs=30))
    assert "unchanged" in run(nodes[1], "kv edit motd", **editor("pass")).stderr
    assert run(nodes[1], "kv edit motd", **editor("path.write_text('half'); sys.exit(1)")).exit_code == 2
    assert nodes[1].kv.get("motd") == entry


def test_edit_keeps_both_versions_after_a_conflict(nodes, tmp_path, monkeypatch):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    theirs = f"import gossip_grpc; gossip_grpc.Client({nodes[0].client_address!r}).kv.put('config.json', 'theirs')"
    result = run(nodes[1], "kv edit config.json", **editor(f"path.write_text('ours'); {theirs}"))
    assert result.exit_code == 7
    assert Path(re.search(r"Your version is in (\S+\.json)", result.stderr)[1]).read_text() == "ours"
    assert nodes[1].kv.get("config.json").value == "theirs"


def test_wait_for_copies_names_the_copies_also_after_a_timeout(nodes):
    assert run(nodes[0], "wait-for-copies --timeout 30s").stdout.split() == [
        "MEMBER",
        "ZONE",
        "COPY",
        "n2",
        "-",
        "memory",
    ]
    result = run(nodes[0], "wait-for-copies --nodes 2 --timeout 1s")
    assert (result.exit_code, "known to be at n1 and n2" in result.stderr) == (3, True)


def test_leave_with_wait_names_the_member_that_has_the_data():
    with cluster(2) as (first, second):
        second.kv.put("sale", "1")
        result = run(second, "leave --wait")
        assert (result.exit_code, result.stderr) == (0, "")
        assert "all its data is at n1 (in memory only)" in result.stdout
        assert first.kv.get("sale").value == "1"
