"""A command that is stopped just as it starts gets one SIGTERM, and never outlives its owner."""

import signal
import threading
import time

import pytest

from gossip_grpc.cli.handlers import HandlerCommand
from gossip_grpc.common.platforms import children
from gossip_grpc.process.runtime.commands import CommandError, CommandRun
from tests.support.processes import DEADLINE

SLEEP = ["sleep", str(DEADLINE)]


@pytest.mark.real
def test_a_command_that_is_stopped_while_it_is_spawned_gets_sigterm_once(monkeypatch):
    run, signalled = CommandRun(SLEEP), []
    spawn, terminate = children.start_in_group, children.terminate_group
    monkeypatch.setattr(children, "start_in_group", lambda *args, **more: (run.terminate(), spawn(*args, **more))[1])
    monkeypatch.setattr(children, "terminate_group", lambda process: (signalled.append(process), terminate(process)))
    run.start()
    assert run.code.result(DEADLINE) == -signal.SIGTERM
    run.terminate()
    assert len(signalled) == 1


@pytest.mark.real
def test_a_signal_that_interrupts_the_start_stops_the_command(monkeypatch, tmp_path):
    runs = []

    def start_and_exit(run):
        threading.Thread.start(run)
        runs.append(run)
        while not (tmp_path / "started").exists() and run.is_alive():
            time.sleep(0.005)
        raise SystemExit

    monkeypatch.setattr(CommandRun, "start", start_and_exit)
    handler = HandlerCommand(["sh", "-c", f"touch {tmp_path}/started; exec {' '.join(SLEEP)}"], lambda: None)
    with pytest.raises(SystemExit):
        handler.run("", {}, DEADLINE)
    assert runs[0].code.result(0) == -signal.SIGTERM


def test_a_handler_that_is_stopping_starts_no_command(tmp_path):
    handler = HandlerCommand(["touch", str(tmp_path / "started")], lambda: None)
    handler.stop_running()
    with pytest.raises(CommandError, match="stopped before its start"):
        handler.run("", {}, DEADLINE, max_output=9)
    assert not (tmp_path / "started").exists()
