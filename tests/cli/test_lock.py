"""`gossip-grpc lock` and `locks`, with real commands."""

import asyncio
import json
import os
import re
import select
import shlex
import shutil
import signal
import subprocess
import sys
from contextlib import ExitStack

import pytest

from gossip_grpc import testing
from gossip_grpc.node.conditions.forwarding import ConditionalWrites
from tests.support.nodes import blocking_cluster, wait_until
from tests.support.processes import DEADLINE

pytestmark = pytest.mark.real


@pytest.fixture
def nodes():
    with blocking_cluster(3) as nodes:
        yield nodes


def start(node, *arguments):
    command = [sys.executable, "-m", "gossip_grpc", "--address", node.client_address, *arguments]
    return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)


def run(node, *arguments):
    with start(node, *arguments) as process:
        output, errors = process.communicate(timeout=DEADLINE)
    return process.returncode, output, errors


def test_the_command_gets_the_token_and_its_exit_code_is_kept(nodes):
    inner = f"{sys.executable} -m gossip_grpc locks --output json --address {nodes[1].client_address}"
    code, output, _ = run(nodes[1], "lock", "job", "--", "sh", "-c", f'echo "$GOSSIP_LOCK_TOKEN"; {inner}; exit 9')
    token, _, listing = output.partition("\n")
    assert (code, [one["token"] for one in json.loads(listing)]) == (9, [int(token)])
    assert nodes[1].get_lock("job") is None


def test_a_taken_lock_gives_7_and_names_its_holder(nodes):
    with nodes[0].lock("job", value="the other one"):
        assert run(nodes[0], "lock", "job", "--wait", "0", "--", "echo", "ran")[:2] == (7, "")
        assert "the other one" in run(nodes[0], "locks")[1]


def test_a_lock_without_a_value_is_listed_with_an_empty_cell(nodes):
    with nodes[0].lock("job"):
        assert run(nodes[0], "locks")[1].split()[-1] == "-"


def test_a_limit_admits_several_commands_and_the_list_shows_their_places_and_waiters(nodes):
    job = "lock", "job", "--limit", "2", "--", "sh", "-c", 'echo "$GOSSIP_LOCK_PLACE"; exec sleep 600'
    with nodes[0].lock("job", limit=2) as first, start(nodes[1], *job) as second, ExitStack() as stack:
        stack.callback(second.terminate)
        assert second.stdout.readline() == "1\n"
        third = stack.enter_context(start(nodes[2], *job))
        stack.callback(third.terminate)
        wait_until(lambda: nodes[0].locks()[0].waiters == 1)
        assert re.search(r"job\s+1 \(limit 2\)\s+[0-9.]+ ?m?s\s+1\s", run(nodes[0], "locks")[1])
        first.release()
        assert third.stdout.readline() == "0\n"


def test_a_missing_command_frees_the_lock(nodes):
    code, _, errors = run(nodes[0], "lock", "job", "--", "no-such-command")
    assert (code, "cannot be run" in errors, nodes[0].get_lock("job")) == (2, True, None)


@pytest.fixture
def _interruptible():
    """A background job ignores SIGINT, and its children would inherit that."""
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, before)


@pytest.mark.usefixtures("_interruptible")
@pytest.mark.parametrize(("number", "code"), [(signal.SIGINT, 130), (signal.SIGTERM, -signal.SIGTERM)])
def test_a_signal_that_comes_before_the_grant_arrives_frees_the_lock(nodes, monkeypatch, number, code):
    decide = ConditionalWrites.decide

    async def withhold_grant(self, request, context):
        response = await decide(self, request, context)
        if request.HasField("lock") and context is not None:
            await asyncio.Event().wait()
        return response

    monkeypatch.setattr(ConditionalWrites, "decide", withhold_grant)
    with start(nodes[0], "lock", "job", "--ttl", "60s", "--", "echo", "ran") as process:
        wait_until(lambda: nodes[0].get_lock("job"))
        process.send_signal(number)
        assert (process.communicate(timeout=DEADLINE)[0], process.returncode) == ("", code)
    nodes[0].lock("job", wait=20).release()


IN_OWN_GROUP = (sys.executable, "-c", "import os, sys; os.setpgid(0, 0); os.execvp(sys.argv[1], sys.argv[1:])")
"""Leaves its process group, as `timeout` does."""

IN_OWN_SESSION = (sys.executable, "-c", "import subprocess, sys; subprocess.run(sys.argv[1:], start_new_session=True)")
"""Waits for a child in another session, as `su -c` does."""

in_any_group = pytest.mark.parametrize(
    "prefix",
    [(), IN_OWN_GROUP, ("sh", "-c", '"$@"; true', "sh", *IN_OWN_GROUP), IN_OWN_SESSION],
    ids=["plain", "own group", "nested", "own session"],
)


@in_any_group
def test_a_command_that_ignores_sigterm_is_dead_before_the_lock_passes_on(nodes, tmp_path, prefix):
    beats = tmp_path / "beats"
    script = f'trap "echo term >> {beats}" TERM; for _ in $(seq 400); do echo beat >> {beats}; sleep 0.05; done'
    with start(nodes[0], "lock", "job", "--ttl", "4s", "--", *prefix, "sh", "-c", script) as process:
        wait_until(beats.exists)
        with testing.partition(nodes[:1], nodes[1:]), nodes[1].lock("job", wait=DEADLINE):
            at_takeover = beats.read_text()
            process.communicate(timeout=DEADLINE)
    assert (process.returncode, "term" in at_takeover, beats.read_text()) == (8, True, at_takeover)


@in_any_group
def test_a_killed_wrapper_takes_its_command_with_it(nodes, prefix):
    script = "sleep 3; echo up; sleep 10; echo survived"
    with start(nodes[0], "lock", "job", "--ttl", "5s", "--", *prefix, "sh", "-c", script) as process:
        assert process.stdout.readline() == "up\n"
        process.kill()
        assert process.communicate(timeout=DEADLINE)[0] == ""  # the command has the same pipes
    nodes[1].lock("job", wait=DEADLINE).release()


def test_a_terminated_command_takes_the_session_that_it_waits_for_with_it(nodes):
    with start(
        nodes[0], "lock", "job", "--", *IN_OWN_SESSION, "sh", "-c", "echo up; sleep 10; echo survived"
    ) as process:
        assert process.stdout.readline() == "up\n"
        process.terminate()
        assert process.communicate(timeout=DEADLINE)[0] == ""


def test_a_daemon_outlives_a_command_that_is_stopped(nodes):
    daemon = shlex.join(
        [sys.executable, "-c", "import os, time; os.setsid(); print('up'); time.sleep(4); print('alive')"]
    )
    with start(nodes[0], "lock", "job", "--", "sh", "-c", f"(PYTHONUNBUFFERED=1 {daemon} &); sleep 30") as process:
        assert process.stdout.readline() == "up\n"
        process.terminate()
        assert process.communicate(timeout=DEADLINE)[0] == "alive\n"


def test_a_daemon_that_the_command_has_started_keeps_running(nodes, tmp_path):
    os.mkfifo(detached := tmp_path / "detached")
    program = "import os, sys, time; os.setsid(); os.write(os.open(sys.argv[1], os.O_WRONLY), b'up'); time.sleep(4)"
    daemon = shlex.join([sys.executable, "-c", f"{program}; print('alive')", str(detached)])
    script = f"{daemon} & head -c 2 {detached} >/dev/null; sleep 3"
    assert run(nodes[0], "lock", "job", "--", "sh", "-c", script)[:2] == (0, "alive\n")


def test_background_processes_of_a_successful_command_finish_under_the_lock(nodes):
    inner = f"{sys.executable} -m gossip_grpc locks --output json --address {nodes[0].client_address}"
    code, output, _ = run(nodes[0], "lock", "job", "--", "sh", "-c", f"(sleep 1; {inner}) &")
    assert (code, '"job"' in output, nodes[0].get_lock("job")) == (0, True, None)


def test_background_processes_of_a_failed_command_are_killed(nodes):
    assert run(nodes[0], "lock", "job", "--", "sh", "-c", "(sleep 10; echo survived) & exit 3")[:2] == (3, "")


def test_a_long_wait_for_background_processes_is_reported_and_a_signal_ends_it_as_a_failure(nodes):
    with start(nodes[0], "lock", "job", "--", "sh", "-c", "(sleep 30; echo survived) &") as process:
        assert "background processes" in process.stderr.readline()
        process.terminate()
        assert (process.communicate(timeout=DEADLINE)[0], process.returncode) == ("", 128 + signal.SIGTERM)
    assert nodes[0].get_lock("job") is None


def run_in_bash(node, arguments):
    line = f"{sys.executable} -m gossip_grpc lock job --address {node.client_address} {arguments}"
    return subprocess.run(["bash", "-c", line], capture_output=True, text=True, timeout=DEADLINE, check=False).stdout


def test_the_command_inherits_open_files(nodes):
    assert run_in_bash(nodes[0], "-- cat <(echo input)") == "input\n"


def test_background_processes_survive_a_warning_that_cannot_be_written(nodes):
    assert run_in_bash(nodes[0], "-- sh -c '(sleep 5; echo finished) &' 2</dev/null") == "finished\n"


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux finds such a group")
def test_a_group_that_begins_just_before_the_command_exits_finishes_under_the_lock(nodes):
    script = "sleep 0.1; set -m; (sleep 2; echo finished) &"
    assert run_in_bash(nodes[0], f"-- bash -c '{script}'; echo released") == "finished\nreleased\n"


class Terminal:
    """An interactive shell, with job control."""

    def __init__(self, keyboard, node):
        self.keyboard, self.screen = keyboard, ""
        self.lock = shlex.join([sys.executable, "-m", "gossip_grpc", "--address", node.client_address, "lock", "job"])

    def type(self, keys):
        os.write(self.keyboard, keys.encode())

    def expect(self, text):
        while text not in self.screen:
            assert select.select([self.keyboard], [], [], DEADLINE)[0], f"{text!r} is not in {self.screen!r}"
            self.screen += os.read(self.keyboard, 4096).decode()


@pytest.fixture
def terminal(nodes):
    keyboard, device = os.openpty()
    login = "import os; os.login_tty(0); os.execvp('sh', ['sh', '-i'])"
    with subprocess.Popen([sys.executable, "-c", login], stdin=device) as shell:
        os.close(device)
        yield Terminal(keyboard, nodes[0])
        os.close(keyboard)
        shell.kill()


def test_the_command_can_ask_at_the_terminal_and_gives_it_back(terminal):
    ask = "sh -c 'read answer; echo got-$answer'"
    terminal.type(f"(exec 2>&1; {terminal.lock} -- {ask}; {ask})\nyes\n")
    terminal.expect("got-yes")
    terminal.type("again\n")
    terminal.expect("got-again")


@pytest.mark.parametrize("first", ["", "read _;"], ids=["silent", "after a question"])
def test_ctrl_z_suspends_nothing_and_ctrl_c_stops_a_whole_script(nodes, terminal, first):
    # The script traps the signal, and so waits for its child. The quotes keep the typed line from matching.
    script = f"{first} trap : INT; sh -c \"echo u''p; exec sleep 600\"; exit 5"
    terminal.type(f"{terminal.lock} -- sh -c {shlex.quote(script)}; echo code-$?\n\n")
    terminal.expect("up\r\n")
    terminal.type("\x1a")
    terminal.expect("^Z")
    terminal.type("\x03")
    terminal.expect("code-5")
    assert nodes[0].get_lock("job") is None


def test_a_loser_can_skip_the_job_quietly_but_not_in_an_outage(nodes):
    job = "lock", "job", "--skip-if-held", "--", "echo", "ran"
    with nodes[0].lock("job"):
        assert run(nodes[0], *job) == (0, "", "")
    assert run(nodes[0], *job) == (0, "ran\n", "")
    with testing.partition(nodes[:1], nodes[1:]):
        code, output, errors = run(nodes[0], *job)
    assert (code != 0, output, "Error" in errors) == (True, "", True)


@pytest.mark.parametrize("number", [signal.SIGHUP, signal.SIGUSR1, signal.SIGQUIT], ids=lambda number: number.name)
def test_a_reload_signal_reaches_the_command_and_ends_nothing(nodes, number):
    script = f"import signal, time; signal.signal({number}, lambda *_: print('reloaded')); print('up'); time.sleep(60)"
    before = signal.signal(number, lambda *_: None)  # a background job ignores SIGQUIT, and passes that on
    with start(nodes[0], "lock", "job", "--", sys.executable, "-uc", script) as process:
        signal.signal(number, before)
        assert process.stdout.readline() == "up\n"
        process.send_signal(number)
        assert (process.stdout.readline(), nodes[0].get_lock("job") is None) == ("reloaded\n", False)
        process.terminate()
    assert (process.returncode, nodes[0].get_lock("job")) == (128 + signal.SIGTERM, None)


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_the_guard_is_not_called_python_and_survives_signals_for_the_whole_group(nodes):
    script = "trap '' USR1 TERM; kill -USR1 0; kill 0; cat /proc/$(cut -d' ' -f5 /proc/$$/stat)/comm; sleep 10; echo on"
    with start(nodes[0], "lock", "job", "--", "sh", "-c", script) as process:
        assert process.stdout.readline() == "lock-guard\n"
        process.kill()
        assert process.communicate(timeout=DEADLINE)[0] == ""


@pytest.mark.parametrize("locale", [{}, {"LC_CTYPE": "C"}, {"LC_CTYPE": "C.UTF-8"}], ids=str)
@pytest.mark.parametrize("wrapper", ["lock job --", "service register web 80 --", "template"])
def test_a_child_gets_the_environment_as_it_was_received(nodes, tmp_path, wrapper, locale):
    given = {"PATH": os.defpath, "GOSSIP_ADDRESS": f'"{nodes[0].client_address}"', **locale}
    (tmp_path / "in").write_text("text")
    words = ["template", "in", "out", "--once", "--exec"] if wrapper == "template" else wrapper.split()
    command = [sys.executable, "-m", "gossip_grpc", *words, "env"]
    done = subprocess.run(command, env=given, cwd=tmp_path, capture_output=True, timeout=DEADLINE, check=True)
    lines = done.stdout.decode().splitlines()
    assert dict(line.split("=", 1) for line in lines if "=" in line and "GOSSIP_LOCK_" not in line) == given


def start_like_sudo(node, script):
    """Run a script as another user, under a `lock` that may not signal other users' processes."""
    lock = [sys.executable, "-m", "gossip_grpc", "--address", node.client_address, "lock", "job", "--ttl", "4s"]
    script = script.replace("SUDO", "setpriv --reuid=65534 --regid=65534 --clear-groups")
    command = ["setpriv", "--bounding-set=-kill", "--inh-caps=-kill", *lock, "--", "sh", "-c", script]
    pipe = subprocess.PIPE
    return subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, text=True)


needs_setpriv = pytest.mark.skipif(not shutil.which("setpriv") or os.geteuid() != 0, reason="needs root and setpriv")


@needs_setpriv
@pytest.mark.parametrize("script", ["exec SUDO cat", "SUDO cat; true"], ids=["the command", "its child"])
def test_a_command_of_another_user_is_reported_at_once_and_never_called_stopped(nodes, script):
    with start_like_sudo(nodes[0], script) as process:
        assert "sudo gossip-grpc lock" in process.stderr.readline()
        with testing.partition(nodes[:1], nodes[1:]):
            assert process.wait(DEADLINE) == 8
        output, errors = process.communicate("alive\n", timeout=DEADLINE)
    assert (output, "still runs" in errors, "was stopped" in errors) == ("alive\n", True, False)


@needs_setpriv
def test_the_lock_is_kept_for_a_process_that_survives_the_stop_of_its_command(nodes):
    with start_like_sudo(nodes[0], "SUDO cat; true") as process:
        assert "another user" in process.stderr.readline()
        process.terminate()
        assert "stays held" in process.stderr.readline()
        assert nodes[0].get_lock("job") is not None
        process.communicate(timeout=DEADLINE)
    assert (process.returncode, nodes[0].get_lock("job")) == (128 + signal.SIGTERM, None)


def test_a_paused_primary_is_not_listed_beside_its_successor(nodes):
    def start_primary(node, port):
        return start(node, "lock", "db", "--ttl", "3s", "--register", f"db:{port}", "--", "sleep", "600")

    def resolve():
        found = [one.port for one in nodes[2].resolve("db")]
        assert len(found) < 2
        return found

    with start_primary(nodes[0], 1) as first:
        wait_until(lambda: resolve() == [1])
        with start_primary(nodes[1], 2) as second:
            first.send_signal(signal.SIGSTOP)
            try:
                wait_until(lambda: resolve() == [2])
            finally:
                first.send_signal(signal.SIGCONT)
                second.terminate()
    assert (first.returncode, second.returncode) == (8, 128 + signal.SIGTERM)


@pytest.mark.parametrize(
    "options", ["--register db", "--register D_B:1", "--register db:1 --check x", "--check tcp://"]
)
def test_a_standby_learns_of_an_invalid_instance_before_its_turn(nodes, options):
    with nodes[0].lock("job"):
        assert run(nodes[0], "lock", "job", *options.split(), "--", "true")[0] == 2
