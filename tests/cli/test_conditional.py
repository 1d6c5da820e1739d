"""The commands for conditional writes and confirmed copies."""

import json
import os
import re
import shlex
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
from click.testing import CliRunner

from gossip_grpc.cli.root import root
from gossip_grpc.node.conditions import forwarding
from tests.support.nodes import blocking_cluster
from tests.support.ports import closed_port
from tests.support.processes import DEADLINE
from tests.support.timing import lengthen


@pytest.fixture(scope="module")
def nodes():
    with pytest.MonkeyPatch.context() as monkeypatch, blocking_cluster(2) as nodes:
        # The tests read a forwarded write at the called node, without a session.
        lengthen(monkeypatch, forwarding, "ARRIVAL_TIMEOUT")
        yield nodes


def run(node, command, **environment):
    return CliRunner().invoke(root, [*shlex.split(command), "--address", node.client_address], env=environment)


def editor(code):
    return {
        "VISUAL": shlex.join([sys.executable, "-c", f"import pathlib, sys; path = pathlib.Path(sys.argv[1]); {code}"])
    }


def test_a_quiet_create_hides_only_that_the_key_has_a_value(nodes):
    results = [run(node, "kv create nightly/1 x --quiet") for node in nodes]
    assert [(result.exit_code, result.output) for result in results] == [(0, ""), (7, "")]
    failed = run(nodes[0], f"kv create {'k' * 600} x --quiet")
    assert (failed.exit_code, failed.stderr.startswith("Error: ")) == (2, True)


def test_a_failed_condition_has_its_own_exit_code(nodes):
    assert [run(node, "kv create logins/ann 7").exit_code for node in nodes] == [0, 7]
    write = re.search(r"write ID +(\S+)", run(nodes[1], "kv get logins/ann --details").stdout)[1]
    rename = f"kv apply --if logins/ann {write} --if-absent logins/anna --put logins/anna 7 --delete logins/ann"
    assert list(json.loads(run(nodes[1], f"{rename} --output json").stdout)["dots"]) == ["logins/ann", "logins/anna"]
    again = run(nodes[1], rename)
    assert (again.exit_code, "'logins/ann' has failed" in again.stderr) == (7, True)


def test_apply_sets_or_keeps_a_ttl(nodes):
    expiry_times = []
    for option in "--ttl 10m", "--keep-expiry", "":
        assert run(nodes[1], f"kv apply --put seat ann {option}").exit_code == 0
        expiry_times.append(nodes[1].kv.get("seat").expires_at)
    assert expiry_times == [pytest.approx(time.time() + 600, abs=60), pytest.approx(expiry_times[0], abs=1), None]


@pytest.mark.real
def test_edit_lets_the_node_keep_the_expiry(nodes):
    nodes[1].kv.put("motd", "old", ttl=300)
    expires_at = nodes[1].kv.get("motd").expires_at
    fast_clock = "import time; now = time.time; time.time = lambda: now() + 600; import gossip_grpc.__main__ as m"
    command = [sys.executable, "-c", f"{fast_clock}; m.main()", "kv", "edit", "motd"]
    environment = {**os.environ, "GOSSIP_ADDRESS": nodes[1].client_address, "VISUAL": "echo er >>"}
    subprocess.run(command, env=environment, check=True, timeout=DEADLINE)
    entry = nodes[1].kv.get("motd")
    assert (entry.value, entry.expires_at) == ("older", pytest.approx(expires_at, abs=1))


@pytest.mark.real
@pytest.mark.parametrize(
    ("before", "option", "after"),
    [("a", "", "a"), (b"a", "", b"a"), ("a\r", "", "a\r"), (b"a\n", "", b"a\n\n"), ("a", "--exact", "a\n")],
)
def test_edit_removes_only_the_newline_that_ends_the_last_line(nodes, before, option, after):
    nodes[1].kv.put("password", before)
    result = run(nodes[1], f"kv edit password {option}", VISUAL="echo >>")
    assert (nodes[1].kv.get("password").value, "unchanged" in result.stderr) == (after, before == after)


@pytest.mark.real
@pytest.mark.parametrize(
    ("script", "code", "value", "left"),
    [
        ('trap "" INT QUIT; kill -INT 0; kill -QUIT 0; printf new > "$0"', 0, "new", []),
        ("kill -INT 0", 130, "old", []),
        ("kill -HUP 0", -signal.SIGHUP, "old", []),
        ('printf half > "$0"; kill -TERM 0', -signal.SIGTERM, "old", ["half"]),
        ('printf half > "$0"; exit 1', 2, "old", ["half"]),
    ],
)
def test_edit_leaves_signals_to_the_editor_and_names_each_file_that_stays(nodes, tmp_path, script, code, value, left):
    nodes[1].kv.put("secret", "old")
    # A background job ignores these signals, and so would its children.
    reset = "import signal as s; s.signal(s.SIGINT, s.default_int_handler); s.signal(s.SIGHUP, s.SIG_DFL)"
    done = subprocess.run(
        [sys.executable, "-c", f"{reset}; import gossip_grpc.__main__ as m; m.main()", "kv", "edit", "secret"],
        env={**os.environ, "GOSSIP_ADDRESS": nodes[1].client_address, "TMPDIR": str(tmp_path)}
        | {"VISUAL": shlex.join(["sh", "-c", script])},
        start_new_session=True,
        capture_output=True,
        text=True,
        check=False,
        timeout=DEADLINE,
    )
    files = list(tmp_path.glob("*/*"))
    assert (done.returncode, nodes[1].kv.get("secret").value) == (code, value), done.stderr
    assert [file.read_text() for file in files] == left
    assert all(str(file) in done.stderr for file in files)


@pytest.mark.real
def test_edit_keeps_both_versions_after_a_conflict(nodes, tmp_path, monkeypatch):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    theirs = f"import gossip_grpc; gossip_grpc.Client({nodes[0].client_address!r}).kv.put('config.json', 'theirs')"
    result = run(nodes[1], "kv edit config.json", **editor(f"path.write_text('ours'); {theirs}"))
    assert result.exit_code == 7
    assert Path(re.search(r"Your version is in (\S+\.json)", result.stderr)[1]).read_text() == "ours"
    assert nodes[1].kv.get("config.json").value == "theirs"


@pytest.mark.real
def test_edit_in_a_cluster_without_voters_prints_a_command_that_writes_the_file(tmp_path, monkeypatch):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    with blocking_cluster(2, initial_voters=()) as (node, _):
        node.kv.put("it's $mine", "old")
        result = run(node, "kv edit " + shlex.quote("it's $mine"), VISUAL="echo er >>")
        assert "--initial-voters n1,n2" in result.stderr
        command = re.search(r"gossip-grpc( kv put .*)", result.stderr)[1]
        variables = os.environ | {"GOSSIP_ADDRESS": node.client_address}
        subprocess.run(["sh", "-c", f"{sys.executable} -m gossip_grpc{command}"], env=variables, check=True)
        assert node.kv.get("it's $mine").value == "older"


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


def test_wait_for_copies_needs_every_address_unless_it_has_a_session(nodes):
    session = nodes[1].kv.put("sale", "1")
    assert run(nodes[0], f"wait-for-copies --timeout 30s --address {nodes[1].client_address}").exit_code == 0
    result = run(nodes[0], f"wait-for-copies --address {closed_port()}")
    assert (result.exit_code, "may hold writes without a copy" in result.stderr) == (3, True)
    assert run(nodes[0], f"wait-for-copies --timeout 30s --address {closed_port()} --session {session}").exit_code == 0


def test_leave_with_wait_names_the_member_that_has_the_data():
    with blocking_cluster(2) as (first, second):
        second.kv.put("sale", "1")
        result = run(second, "leave --wait")
        assert (result.exit_code, result.stderr) == (0, "")
        assert "all its data is at n1 (in memory only)" in result.stdout
        assert first.kv.get("sale").value == "1"
