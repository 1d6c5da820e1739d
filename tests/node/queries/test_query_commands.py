"""`query`, `members handle` and `event handle` as real processes, with paused, partitioned and old members."""

import asyncio
import json
import signal
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest

from gossip_grpc import Node
from gossip_grpc.client import DeadlineError, MemberStatus
from gossip_grpc.process.runtime import commands
from gossip_grpc.process.runtime.commands import CommandError, CommandRun
from tests.support import networks
from tests.support.nodes import agree, cluster, config, until
from tests.support.ports import free_ports
from tests.support.processes import DEADLINE, NodeProcess

pytestmark = pytest.mark.real


@asynccontextmanager
async def command(address: str, *arguments: str, ready: str = "") -> AsyncIterator[asyncio.subprocess.Process]:
    pipe = asyncio.subprocess.PIPE
    program = (sys.executable, "-m", "gossip_grpc", "--address", address, "--timeout", str(DEADLINE))
    process = await asyncio.create_subprocess_exec(*program, *arguments, stdout=pipe, stderr=pipe)
    try:
        if ready:
            await read_until(process.stderr, ready)
        yield process
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.wait()


async def read_until(stream: asyncio.StreamReader, text: str) -> str:
    return (await asyncio.wait_for(stream.readuntil(text.encode()), DEADLINE)).decode()


async def test_a_command_has_bounded_time_and_output(tmp_path: Path) -> None:
    data = b"\xff" * 300_000
    assert CommandRun(["cat"], stdin=data, max_output=len(data)).check_result("cat", DEADLINE) == data
    with pytest.raises(CommandError, match="more than 9 bytes, and exited with code 0"):
        CommandRun(["cat"], stdin=data, max_output=9).check_result("cat", DEADLINE)
    run = CommandRun(["sh", "-c", f"sleep 999 & touch {tmp_path}/started; wait"], stdin=data, max_output=9)
    run.start()
    await until((tmp_path / "started").exists)
    with pytest.raises(CommandError, match="was killed"):
        run.check_result("sh", 0)
    assert run.code.result(DEADLINE) == -signal.SIGTERM  # the pipe has closed, so the child is gone too


async def test_a_command_that_ignores_sigterm_is_killed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(commands, "STOP_GRACE", 0.1)
    run = CommandRun(["sh", "-c", f"trap '' TERM; touch {tmp_path}/started; sleep 999"])
    run.start()
    await until((tmp_path / "started").exists)
    with pytest.raises(CommandError, match="was killed"):
        run.check_result("sh", 0)
    assert run.code.result(DEADLINE) == -signal.SIGKILL


@pytest.mark.parametrize("subcommand", ["event handle --topic q", "query respond q"])
async def test_a_handler_waits_for_its_node_and_lets_its_command_clean_up(subcommand: str) -> None:
    [address] = free_ports(1)
    script = "trap 'sleep 0.2; echo cleaned >&2; exit' TERM; echo started >&2; while :; do sleep 0.1; done"
    arguments = (*subcommand.split(), "--timeout", "1", "--retry", "--", "sh", "-c", script)
    async with command(address, *arguments, ready="retrying") as handler, Node(config(client_listen=address)) as node:
        await read_until(handler.stderr, "responding to" if "query" in subcommand else "waiting for events")
        await node.event.publish("q", "")
        asked = asyncio.create_task(node.query.ask("q", timeout=DEADLINE))
        await read_until(handler.stderr, "started")
        handler.terminate()
        _, errors = await asyncio.wait_for(handler.communicate(), DEADLINE)
        await asked
    assert b"cleaned" in errors
    assert b"sh was interrupted" in errors
    assert handler.returncode == 0


async def test_a_command_answers_and_the_exit_code_reports_the_others() -> None:
    respond = ("query", "respond", "q", "--", "sh", "-c", 'printf "$GOSSIP_QUERY_FROM "; cat')
    async with cluster(2) as (a, b), command(b.client_address, *respond, ready="responding"):
        await agree(a, b)
        async with command(a.client_address, "query", "ask", "q", "$(id)", "--node", "n1") as ask:
            assert ((await ask.communicate())[0], ask.returncode) == (b"n1: n0 $(id)\n", 0)
        async with command(a.client_address, "query", "ask", "q", "--output", "json") as ask:
            *answers, summary = map(json.loads, (await ask.communicate())[0].splitlines())
        assert (len(answers), summary["failed"], ask.returncode) == (2, ["n0"], 6)


async def test_handlers_run_in_order_and_report_gaps() -> None:
    script = ("--gaps", "--", "sh", "-c", 'echo "$GOSSIP_EVENT $GOSSIP_MEMBER $GOSSIP_TOPIC"; exit 3')
    async with cluster(2) as (a, b):
        both = f"{a.client_address},{b.client_address}"
        async with (
            command(both, "members", "handle", "--tag", "role=web", *script, ready="waiting") as members,
            command(both, "event", "handle", "--topic", "t*", "--tag", "role=web", *script, ready="waiting") as events,
        ):
            async with Node(config("web", a, tags={"role": "web"})) as web:
                await agree(a, b, web)
                for node, topic in ((a, "t0"), (web, "t1"), (web, "other"), (web, "t2")):
                    await node.event.publish(topic, "")
                assert await read_until(events.stdout, "t2") == "event web t1\nevent web t2"
                await web.set_tags({"role": "web", "version": "2"})
                assert await read_until(members.stdout, "update web") == "join web \nupdate web"
            assert await read_until(members.stdout, "leave web") == " \nleave web"
            await a.stop()
            assert await read_until(members.stdout, "gap") == " \ngap"
            assert "join web: sh exited with code 3" in await read_until(members.stderr, "gap in the stream")


@pytest.mark.long
async def test_no_paused_process_runs_an_expired_query(tmp_path: Path) -> None:
    log = tmp_path / "runs"
    async with Node(config("a")) as a:
        b = await NodeProcess.start("--node-id", "b", "--join", a.peer_address)
        try:
            respond = ("query", "respond", "q", "--", "tee", "-a", str(log))
            async with command(b.client_address, *respond, ready="responding") as responder, b.client() as client:
                await until(lambda: "b" in a.driver.protocol.links.open and "b" in a.engine.store.members())
                for paused, asker in ((responder, a), (b.process, a), (b.process, client)):
                    assert (await client.query.ask("q", "+", nodes="b", timeout=DEADLINE)).ok
                    paused.send_signal(signal.SIGSTOP)
                    await until(lambda pid=paused.pid: "State:\tT" in Path(f"/proc/{pid}/status").read_text())
                    with suppress(DeadlineError):
                        assert not (await asker.query.ask("q", "late", nodes="b", timeout=0.3)).ok
                    await asyncio.sleep(0.5)
                    paused.send_signal(signal.SIGCONT)
                assert (await client.query.ask("q", "+", nodes="b", timeout=DEADLINE)).ok
        finally:
            await b.close()
    assert log.read_text() == "++++"


@pytest.mark.long
@pytest.mark.soak
async def test_a_query_through_a_partition(network: networks.Network) -> None:
    runs: list[object] = []
    async with networks.cluster(network, 3) as nodes:
        a, c = nodes.client("n0"), nodes.client("n2")
        async with c.query.respond("q", lambda query: runs.append(query.payload)):
            for other in ("n0", "n1"):
                network.cut_one_way(nodes.hosts[other], nodes.hosts["n2"])
                network.cut_one_way(nodes.hosts["n2"], nodes.hosts[other])
            [answer] = await a.query.ask("q", "cut off", nodes="n2", timeout=DEADLINE)
            assert answer.status == "died"
            assert (await a.query.ask("q")).skipped == ("n2",)
            minority = await c.query.ask("q", "minority", timeout=10)
            assert not minority.ok
            assert (await c.query.ask("other", nodes="n2")).sync.problem
            network.heal()
            await nodes.wait_for_status(MemberStatus.ALIVE, nodes.hosts)
            assert (await a.query.ask("q", "healed", nodes="n2", timeout=DEADLINE)).ok
    assert runs == ["minority", "healed"]
