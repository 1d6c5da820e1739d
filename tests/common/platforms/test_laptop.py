"""What a developer does on Windows or macOS, with real processes, next to Linux nodes."""

import asyncio
import re
import secrets
import shlex
import signal
from contextlib import AsyncExitStack
from pathlib import Path
from urllib.parse import quote

import pytest

from gossip_grpc import Node
from tests.common.platforms.systems import CLI, IS_WINDOWS, native_path, run, running_node, started
from tests.docs.test_readme import ROOT, programs_of, readme_session, short_lived_worker
from tests.integrations.app_servers import avoid_midnight
from tests.support import nodes
from tests.support.ports import closed_port, free_ports
from tests.support.processes import DEADLINE, NodeProcess

pytestmark = pytest.mark.long

FLASK_GUIDE = (ROOT / "docs/flask-limiter.md").read_text(encoding="utf-8")
TEXT = "Grüße, 世界"


@pytest.fixture(autouse=True)
def environment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TMPDIR", str(tmp_path))


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    (path := tmp_path / "My Fïles #1 世").mkdir()
    return path


@pytest.fixture
def linux(node: Node, monkeypatch: pytest.MonkeyPatch) -> Node:
    """A Linux node, which commands call by default."""
    monkeypatch.setenv("GOSSIP_ADDRESS", node.client_address)
    return node


@pytest.fixture(params=["drive", "share"] if IS_WINDOWS else ["drive"])
def location(request: pytest.FixtureRequest, folder: Path):
    """The folder's name on the system. On Windows it has a drive letter, or is a UNC path."""
    if request.param == "drive":
        yield native_path(folder)
        return
    share = ROOT / ".tools/windows/wine/dosdevices/unc/files" / secrets.token_hex(4)  # Wine maps this locally
    share.parent.mkdir(parents=True, exist_ok=True)
    share.symlink_to(folder.parent)
    yield rf"\\files\{share.name}\{folder.name}"
    share.unlink()


async def wait_for_status(node: Node, name: str, status: str) -> None:
    async with asyncio.timeout(DEADLINE):
        while (name, status) not in [(member.node_id, member.status) for member in await node.members()]:  # noqa: ASYNC110
            await asyncio.sleep(0.05)


async def test_a_node_joins_linux_nodes_and_leaves_on_ctrl_c(linux: Node, folder: Path) -> None:
    await linux.kv.put("from-linux", TEXT)
    flags = ("--node-id", "laptop", "--join", linux.peer_address, "--data-dir", native_path(folder))
    async with running_node(*flags, "--dns-listen", "127.0.0.1:0", "--http-listen", "127.0.0.1:0") as laptop:
        async with laptop.client() as client:
            assert (await client.kv.get("from-linux")).value == TEXT
            await client.kv.put("from-laptop", TEXT, durability="disk")
        laptop.process.send_signal(signal.SIGINT)
        assert await laptop.wait() == 0
    assert laptop.other == [], laptop.log
    assert "a setting may be wrong" not in str(laptop.log)
    await wait_for_status(linux, "laptop", "left")
    assert (await linux.kv.get("from-laptop")).value == TEXT


@pytest.mark.soak
async def test_every_module_imports() -> None:
    program = """if True:
        import importlib, pkgutil, django.conf, gossip_grpc
        django.conf.settings.configure()
        for module in pkgutil.walk_packages(gossip_grpc.__path__, "gossip_grpc."):
            try:
                module.name.endswith("__main__") or "hook-" in module.name or importlib.import_module(module.name)
            except Exception as error:
                if "extra" not in str(error) and getattr(error, "name", "") not in ("numpy", "matplotlib"):
                    raise
        print(gossip_grpc.common.platforms.process_data.HAS_THREAD_NAMES)
    """
    assert await run("python", "-c", program) == "False"


@pytest.mark.soak
async def test_the_readme_and_the_short_lived_worker(monkeypatch: pytest.MonkeyPatch) -> None:
    ports = dict(zip(("7946", "7947", "8946", "8947"), free_ports(4), strict=True))

    def relocate(text: str) -> str:
        return re.sub(r"127\.0\.0\.1:([78]94[67])", lambda found: ports[found[1]], text)

    monkeypatch.setenv("GOSSIP_ADDRESS", ports["7947"])
    session = relocate(readme_session().replace("\\\n", ""))
    async with AsyncExitStack() as stack:
        nodes = []
        for line in re.findall(r"^gossip-grpc (.*)", session, re.MULTILINE):
            words = shlex.split(line.partition(" 2> ")[0])
            if words[0] == "node":
                defaults = ("--peer-listen", ports["7946"], "--client-listen", ports["7947"])
                nodes.append(await stack.enter_async_context(running_node(*defaults, *words[1:], waits=False)))
            else:
                await nodes[-1].wait_for_log("ready")  # the shell's loop
                printed = await run("gossip-grpc", *words)
        assert printed == "on"
        printed = await run("python", "-c", relocate(programs_of("README.md")[0]))
        assert printed.splitlines() == ["dark mode: on", "orders: 1", "checkout: 127.0.0.1:8080"]
        for total in (1, 2):
            lines = (await run("python", "-c", relocate(short_lived_worker()))).splitlines()
            assert lines[:-1] == [f"jobs done by all workers: {total}", "a alive", "b alive"]


def flask_worker(data_dir: str = "") -> str:
    """The guide's Flask application, which prints how many of 60 requests it admits."""
    avoid_midnight()
    shown = re.search(r"```py\n(.*?)```", FLASK_GUIDE, re.DOTALL)[1]
    options = f"timeout={DEADLINE}&" + (data_dir and f"data_dir={data_dir}&")
    worker = shown.replace("127.0.0.1:7950?", f"{closed_port()}?{options}").replace('"gossip+', 'r"gossip+')
    worker = worker.replace("on_outage=local", "on_outage=raise")
    return worker + "print(sum(app.test_client().get('/').status_code == 200 for _ in range(60)))\n"


@pytest.mark.soak
async def test_the_rate_limit_of_the_flask_guide_is_exact_for_concurrent_workers() -> None:
    worker = flask_worker()
    assert sum(map(int, await asyncio.gather(*(run("python", "-c", worker) for _ in range(3))))) == 100


@pytest.mark.soak
async def test_a_uri_takes_a_path_as_it_is_or_percent_encoded(location: str, folder: Path) -> None:
    worker = flask_worker(location)
    assert await run("python", "-c", worker) == "60"
    assert await run("python", "-c", worker.replace(location, quote(location))) == "40"
    assert any(folder.iterdir())  # noqa: ASYNC240


@pytest.mark.soak
async def test_a_data_directory_moves_between_systems_even_after_a_crash(location: str, folder: Path) -> None:
    config = nodes.config("mover", data_dir=str(folder))
    async with Node(config) as node:
        await node.kv.put(TEXT, b"\r\n\x1a\n")
    flags = ("--node-id", "mover", "--cluster", config.cluster, "--data-dir", location)
    async with running_node(*flags) as laptop, laptop.client() as client:
        assert (await client.kv.get(TEXT)).value == b"\r\n\x1a\n"
        await client.counter.add("moves", 2, durability="disk")
        ports = ("--peer-listen", "127.0.0.1:0", "--client-listen", "127.0.0.1:0")
        assert "in use by another process (pid" in await run(*CLI, "node", *flags, *ports, code=3)
        await run(*CLI, "backup", f"{location}/copy.db", "--address", laptop.client_address)
    await run(*CLI, "restore", f"{location}/copy.db", "--data-dir", f"{location}/restored")
    for directory in (folder, folder / "restored"):
        async with Node(nodes.config("mover", data_dir=str(directory))) as node:
            assert ((await node.kv.get(TEXT)).value, await node.counter.get("moves")) == (b"\r\n\x1a\n", 2)


@pytest.mark.soak
async def test_a_node_with_a_cluster_key_from_a_settings_file_detects_a_linux_crash(folder: Path) -> None:
    key, settings = folder / "cluster.key", folder / "node.toml"
    key.write_text(await run(*CLI, "key", "new") + "\r\n", encoding="utf-8-sig")  # as Windows PowerShell saves UTF-8
    key.chmod(0o600)
    settings.write_text(f"cluster_key_file = '{native_path(key)}'\r\n", encoding="utf-8-sig")
    seed = await NodeProcess.start("--node-id", "seed", "--cluster-key-file", str(key))
    try:
        async with running_node("--config", native_path(settings), "--join", seed.peer_address) as laptop:
            command = ("members", "--address", laptop.client_address, "--cluster-key-file", native_path(key))
            assert (await run(*CLI, *command)).count("alive") == 2
            seed.kill()
            while "dead" not in await run(*CLI, *command):
                pass
    finally:
        await seed.close()


@pytest.mark.soak
async def test_text_survives_arguments_and_pipes(linux: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    await run(*CLI, "kv", "put", TEXT, "*")
    assert (await linux.kv.get(TEXT)).value == "*"
    assert TEXT in await run(*CLI, "kv", "list")
    monkeypatch.setenv("PYTHONIOENCODING", "cp437")
    async with started(*CLI, "kv", "list") as process:
        assert r"Grüße, \u4e16\u754c".encode("cp437") in (await process.communicate())[0]


@pytest.mark.soak
@pytest.mark.parametrize("command", ["kv watch", "members --watch", "service register web 80"])
async def test_ctrl_c_stops_a_waiting_command(linux: Node, command: str) -> None:
    await linux.kv.put("key", "value")
    async with started(*CLI, *command.split()) as process:
        assert await process.stdout.readline(), await process.stderr.read()
        process.send_signal(signal.SIGINT)
        assert b"Traceback" not in (await process.communicate())[1]
    assert process.returncode == (0 if "register" in command else 130)


@pytest.mark.soak
async def test_a_template_replaces_its_file_and_runs_a_command(linux: Node, folder: Path) -> None:
    source, target, script = folder / "in.j2", folder / "out.txt", folder / "reload.py"
    source.write_text(f"{TEXT}\n{{{{ members() | length }}}}\n", encoding="utf-8")
    target.write_text("old")
    script.write_text("print('reloaded')")
    command = ("--exec", f'python "{native_path(script)}"')
    assert await run(*CLI, "template", "--once", native_path(source), native_path(target), *command) == "reloaded"
    assert target.read_bytes() == f"{TEXT}\n1\n".encode()


@pytest.mark.soak
async def test_a_responder_and_a_handler_run_their_commands(linux: Node) -> None:
    echo = ("--timeout", "60s", "--", "python", "-c", "import sys; sys.stdout.buffer.write(sys.stdin.buffer.read())")
    async with (
        started(*CLI, "query", "respond", "echo", *echo) as responder,
        started(*CLI, "event", "handle", "--topic", "*", *echo) as handler,
    ):
        assert b"responding" in await responder.stderr.readline()
        assert b"waiting" in await handler.stderr.readline()
        assert TEXT in await run(*CLI, "query", "ask", "echo", TEXT, "--timeout", "60s")
        await linux.event.publish("deploys", f"{TEXT}\n")
        assert await handler.stdout.readline() == f"{TEXT}\n".encode()
        for process in (responder, handler):
            process.send_signal(signal.SIGINT)
            assert await process.wait() == 130


@pytest.mark.soak
async def test_a_closed_pipe_ends_a_command_quietly(linux: Node) -> None:
    await linux.kv.put("large", "x" * 500_000)
    program = f"""if True:
        from subprocess import PIPE, Popen
        process = Popen({(*CLI, "kv", "get", "large")}, stdout=PIPE, stderr=PIPE)
        process.stdout.close()
        print(process.stderr.read(), process.wait())
    """
    assert await run("python", "-c", program) == "b'' 141"


@pytest.mark.soak
async def test_the_demo() -> None:
    await run("gossip-grpc", "demo", "--nodes", "3")


@pytest.mark.soak
async def test_an_impossible_socket_is_reported_in_one_line() -> None:
    error = await run(*CLI, "config", "check", "--client-listen", f"unix:/{'a' * 104}", code=2)
    assert ("not supported on Windows" if IS_WINDOWS else "the maximum is 103") in error
    assert "\n" not in error


if IS_WINDOWS:

    async def test_ctrl_c_prints_nothing_while_the_event_loop_has_unread_wakeups() -> None:
        program = """
import asyncio, contextlib, signal, sys
from gossip_grpc.common.platforms.signals import add_loop_handler
async def main():
    loop, received = asyncio.get_running_loop(), asyncio.Event()
    add_loop_handler(loop, signal.SIGINT, lambda _: received.set())
    for size in (1 << 16, 1):
        with contextlib.suppress(BlockingIOError):
            while True:
                loop._csock.send(bytes(size))
    signal.raise_signal(signal.SIGINT)
    await received.wait()
    print("received")
sys.stderr = sys.stdout
asyncio.run(main())
"""
        assert (await run("python", "-c", program)).strip() == "received"
