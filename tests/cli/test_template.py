"""`gossip-grpc template`: the output file tracks the cluster, is replaced atomically, and survives a node outage."""

import asyncio
import errno
import os
import signal
import struct
import subprocess
import sys
import threading
import time
from collections.abc import AsyncIterator, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from itertools import count
from pathlib import Path
from types import SimpleNamespace

import pytest

from gossip_grpc import Node
from gossip_grpc.cli.template_output import COMMAND_TIMEOUT, OutputFile
from gossip_grpc.cli.template_rendering import TemplateError, compile_template
from gossip_grpc.cli.template_sources import TemplateSources
from gossip_grpc.errors import PermissionDeniedError
from tests.integrations.test_xds_clients import ROOT, require_tools
from tests.node.web.test_http import ask
from tests.support.nodes import config, until, wait_until
from tests.support.ports import closed_port
from tests.support.processes import DEADLINE

WEB = "{% for one in service('web') %}server {{ one }};\n{% endfor %}"


@asynccontextmanager
async def running(
    node: Node, template: str, out: Path, *flags: str, before: Sequence[str] = (), stdin: int | None = None
) -> AsyncIterator[asyncio.subprocess.Process]:
    source = out.with_name("in.j2")
    source.write_text(template)
    command = ["template", str(source), str(out), "--address", node.client_address, "--wait", "1ms", *flags]
    process = await asyncio.create_subprocess_exec(
        *before, sys.executable, "-m", "gossip_grpc", *command, stdin=stdin, stderr=subprocess.PIPE
    )
    try:
        yield process
    finally:
        if process.returncode is None:
            process.terminate()
        try:
            await asyncio.wait_for(process.communicate(), DEADLINE)
        except TimeoutError:
            process.kill()
            raise


def content(path: Path) -> str:
    return path.read_text() if path.exists() else ""


async def until_written(out: Path, wanted: Callable[[str], bool]) -> None:
    await until(lambda: wanted(content(out)))


async def rendered(node: Node, template: str, out: Path, *flags: str) -> tuple[int | None, str]:
    """The exit code and the errors of one rendering."""
    async with running(node, template, out, "--once", *flags) as process, asyncio.timeout(DEADLINE):
        errors = (await process.communicate())[1].decode()
        return process.returncode, errors


@pytest.mark.real
async def test_names_ignore_case_and_an_instance_without_a_port_must_be_asked_for(node: Node, tmp_path: Path) -> None:
    for name, port in ("Web", 80), ("web", 81), ("web", 0), ("job", 0):
        await node.renew(name, port, address="10.0.0.1")
    calls = "service('WEB')", "services()", "service('Web', portless=true)", "services(portless=true)"
    template = "|".join(f"{{{{ {call} | join(' ') }}}}" for call in calls)
    assert (await rendered(node, template, tmp_path / "out"))[0] == 0
    assert content(tmp_path / "out") == "10.0.0.1:80 10.0.0.1:81|web|10.0.0.1 10.0.0.1:80 10.0.0.1:81|job web"


@pytest.mark.real
async def test_the_file_follows_the_cluster_and_is_kept_while_the_node_is_down(node: Node, tmp_path: Path) -> None:
    out = tmp_path / "web.conf"
    await node.renew("web", 81, address="10.0.0.1")
    log = tmp_path / "log"
    async with running(node, WEB, out, "--exec", f"sh -c 'cat {out} >> {log}; echo - >> {log}'") as process:
        await until_written(log, lambda text: text == "server 10.0.0.1:81;\n-\n")
        await node.renew("web", 80, address="10.0.0.1")
        await node.renew("other", 80, address="10.0.0.1")
        both = "server 10.0.0.1:80;\nserver 10.0.0.1:81;\n"
        await until_written(log, lambda text: text.endswith(f"{both}-\n"))
        await node.stop()
        assert process.stderr is not None
        async with asyncio.timeout(DEADLINE):
            assert b"keeping the current file" in await process.stderr.readline()
        assert out.read_text() == both
        assert log.read_text().count("-") == 2


@pytest.mark.real
async def test_an_instance_with_a_host_name_appears_once_under_its_ip_address(
    node: Node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    records = {"a.example": ["10.0.0.3:1"], "alias.example": ["10.0.0.2:1"]}

    async def look_up(host: str, port: int) -> list[str]:
        return records.get(host, [])

    monkeypatch.setattr("gossip_grpc.node.discovery.host_lookups.look_up", look_up)
    monkeypatch.setattr("gossip_grpc.node.discovery.host_lookups.REFRESH_INTERVAL", 0.05)
    for address in ("10.0.0.2", "alias.example", "misspelt.example", "a.example"):
        await node.renew("web", 80, address=address, ttl=600)
    async with running(node, WEB, out := tmp_path / "web.conf"):
        await until_written(out, lambda text: text == "server 10.0.0.2:80;\nserver 10.0.0.3:80;\n")
        records["a.example"] = ["10.0.0.1:1"]
        await until_written(out, lambda text: text == "server 10.0.0.1:80;\nserver 10.0.0.2:80;\n")


@pytest.mark.real
async def test_after_sighup_a_template_is_read_again_and_a_wrong_one_is_rejected(node: Node, tmp_path: Path) -> None:
    out, source = tmp_path / "out", tmp_path / "in.j2"
    await node.kv.put("k", "one")
    async with running(node, "old", out, before=["env", "--default-signal=HUP"]) as process, asyncio.timeout(DEADLINE):
        assert process.stderr is not None
        await until(out.exists)
        source.write_text("{{ key('k') }}")
        process.send_signal(signal.SIGHUP)
        await until(lambda: content(out) == "one" or process.returncode is not None)
        assert process.returncode is None
        for spoil in (lambda: source.write_text("{% if %}"), lambda: source.write_bytes(b"\xff"), source.unlink):
            spoil()
            process.send_signal(signal.SIGHUP)
            assert b"keeping the old template" in await process.stderr.readline()
        await node.kv.put("k", "two")
        await until_written(out, lambda text: text == "two")


_HANGUP_AT_IMPORT = """
import os, signal, sys
from gossip_grpc.cli import main
sys.addaudithook(lambda event, args: event == "import" and args[0] == "click" and os.kill(os.getpid(), signal.SIGHUP))
del sys.argv[1:4]  # python -m gossip_grpc
main()
"""


@pytest.mark.real
async def test_sighup_during_the_start_does_not_end_it(node: Node, tmp_path: Path) -> None:
    before = ["env", "--default-signal=HUP", sys.executable, "-c", _HANGUP_AT_IMPORT]
    async with running(node, "text", tmp_path / "out", "--once", before=before) as process, asyncio.timeout(DEADLINE):
        assert await process.wait() == 0
    assert content(tmp_path / "out") == "text"


@pytest.mark.real
async def test_a_closed_terminal_ends_it_and_leaves_no_half_written_file(node: Node, tmp_path: Path) -> None:
    terminal, inside = os.openpty()
    check = ("--check", "sh -c 'echo begun >&2; exec sleep 600 2>&-'")
    before = ("env", "--default-signal=HUP", "setsid", "--ctty")
    async with running(node, "text", tmp_path / "out", *check, before=before, stdin=inside) as process:
        os.close(inside)
        assert process.stderr is not None
        async with asyncio.timeout(DEADLINE):
            assert await process.stderr.readline() == b"begun\n"
            os.close(terminal)
            await process.wait()
    assert os.listdir(tmp_path) == ["in.j2"]  # noqa: PTH208  it has one file


@pytest.mark.real
async def test_a_template_reads_services_members_and_keys(node: Node, tmp_path: Path) -> None:
    await node.renew("web", 80, address="10.0.0.1", tags=["v2"])
    await node.renew("api", 81, address="10.0.0.2")
    await node.kv.put("a/1", "one")
    await node.kv.put("a/2", "{{ 7 * 7 }} $(id); `id`")
    template = (
        "{{ service('web', 'v2') | length }}{{ service('web', 'v3') | length }} {{ services() | join(' ') }} "
        "{{ members() | map(attribute='node_id') | join }} {{ key('a/1') }} {{ key('b', 'none') }} "
        "{{ keys('a/') | length }} {{ key('a/2') | quote }}\n"
    )
    out = tmp_path / "out"
    assert await rendered(node, template, out) == (0, "")
    assert out.read_text() == "10 api web a one none 2 '{{ 7 * 7 }} $(id); `id`'\n"


@pytest.mark.real
@pytest.mark.parametrize(
    ("template", "text"),
    [
        ("{{ key('file') }}|{{ key('file') | trim | upper }}|{{ keys('f') | dictsort | first | last }}", "ü\n|Ü|ü\n"),
        ("{{ key('file').decode() }}{{ key('file').decode('utf-8').splitlines() | join }}", "ü\nü"),
        ("{{ key('b', 'x') }}{{ key('b', default='x') }}{{ key('b') | default('x') }}{{ key('b') or 'x' }}", "xxxx"),
        ("{% if key('b') or key('b') == 'on' or key('b') is not none or key('b') != none %}on{% endif %}", ""),
        ("{{ key('b') | int(5) }}{{ key('b') | tojson }}{{ key('b', none) }}{{ members()[0].phi }}", "5null"),
        ("{{ key('raw') | length }}{{ key('raw').hex() }}{% for name in keys('r') %}{{ name }}{% endfor %}", "1ffraw"),
    ],
)
async def test_a_template_writes_text_for_bytes_and_nothing_for_none(
    node: Node, tmp_path: Path, template: str, text: str
) -> None:
    await node.kv.put_many({"file": "ü\n".encode(), "raw": b"\xff"})
    assert await rendered(node, template, tmp_path / "out") == (0, "")
    assert (tmp_path / "out").read_text() == text


@pytest.mark.real
async def test_a_template_and_what_it_includes_may_come_from_any_editor(node: Node, tmp_path: Path) -> None:
    (tmp_path / "part").write_bytes("ü\r\n".encode("utf-8-sig"))
    out = tmp_path / "out"
    assert await rendered(node, "\ufeff{% include 'part' %}{% include 'none' ignore missing %}", out) == (0, "")
    assert out.read_text() == "ü\n"


@pytest.mark.real
@pytest.mark.parametrize(
    ("template", "flags", "problem"),
    [
        ("{{ nothing }}", (), "'nothing' is undefined"),
        ("{% if %}", (), "line 1"),
        pytest.param("{% for a in [1] %}" * 25 + "{% endfor %}" * 25, (), "is nested too deeply", id="loops"),
        pytest.param("{% if a %}" * 120 + "{% endif %}" * 120, (), "is nested too deeply", id="conditions"),
        pytest.param("{{ " + "(" * 5000 + "1" + ")" * 5000 + " }}", (), "is nested too deeply", id="brackets"),
        ("{% macro m() %}{{ m() }}{% endmacro %}{{ m() }}", (), "macros are nested too deeply"),
        ("{{ key('motd') }}", (), "there is no key 'motd'; write it, or give a default: key('motd', \"...\")"),
        ("a{{ 'b' ~ key('motd') }}", (), "there is no key 'motd'"),
        ("{{ key('motd') | quote }}", (), "there is no key 'motd'"),
        ("{{ key('raw') }}", (), "the value of the key 'raw' is not valid UTF-8"),
        ("{{ key('raw') | tojson }}", (), "the value of the key 'raw' is not valid UTF-8"),
        (" \n", (), "is empty, as if writing it had failed"),
        ("{% include '../in.j2' %}", (), "../in.j2"),
        ("new", ("--check", "grep -q old {}"), "exited with code 1; keeping the old file"),
        ("new", ("--check", "no-such-program"), "no-such-program cannot be run"),
    ],
)
async def test_the_old_file_stays_if_the_new_one_is_wrong(
    node: Node, tmp_path: Path, template: str, flags: tuple[str, ...], problem: str
) -> None:
    await node.kv.put("raw", b"\xff")
    out = tmp_path / "out"
    out.write_text("old")
    code, errors = await rendered(node, template, out, *flags)
    assert code == 4
    assert problem in errors
    assert out.read_text() == "old"
    assert sorted(os.listdir(tmp_path)) == ["in.j2", "out"]  # noqa: PTH208  it has two files


@pytest.mark.real
def test_a_command_that_has_failed_is_run_again_though_the_file_is_the_same(tmp_path: Path) -> None:
    out, there = tmp_path / "out", tmp_path / "there"
    file = OutputFile(out, None, f"test -e {there}")
    with pytest.raises(TemplateError, match="exited with code 1"):
        file.write("text")
    assert out.read_text() == "text"
    there.touch()
    file.write("text")
    there.unlink()
    file.write("text")  # the command has succeeded, and is not run again


@pytest.mark.real
def test_the_next_run_retries_a_failed_command(tmp_path: Path) -> None:
    out, ran = tmp_path / "out", tmp_path / "ran"
    with pytest.raises(TemplateError, match="exited with code 1"):
        OutputFile(out, None, "false").write("text")
    OutputFile(out, None, f"touch {ran}").write("text")
    assert sorted(tmp_path.iterdir()) == [out, ran]
    with pytest.raises(TemplateError, match="keeping the old file"):
        OutputFile(out, "false", "false").write("refused")
    OutputFile(out, None, "false").write("text")  # nothing is left to do


@pytest.mark.real
@pytest.mark.parametrize("is_check", [True, False])
def test_a_hung_command_is_killed_with_its_children(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_check: bool
) -> None:
    started = tmp_path / "started"

    asked = count()

    def now() -> float:
        """A fake clock that starts at 0, and jumps to the timeout once the command has started its child."""
        return COMMAND_TIMEOUT if next(asked) and content(started).endswith("\n") else 0.0

    monkeypatch.setattr("gossip_grpc.process.runtime.commands.time", SimpleNamespace(monotonic=now, sleep=time.sleep))
    command = f"sh -c 'sleep 600 & echo $! > {started}; wait'"
    file = OutputFile(tmp_path / "out", *((command, None) if is_check else (None, command)))
    with pytest.raises(TemplateError, match="did not exit within 300 s, and was killed"):
        file.write("text")
    assert content(tmp_path / "out") == ("" if is_check else "text")
    status = Path("/proc", content(started).strip(), "status")
    wait_until(lambda: "State:\tZ" in (content(status) or "State:\tZ"))


@pytest.mark.real
async def test_too_many_watches_are_refused_at_once_with_the_remedy(node: Node, tmp_path: Path) -> None:
    text = '{% for number in range(3000) %}{{ key(number ~ "/a", "") }}{% endfor %}'
    async with running(node, text, tmp_path / "out", "--once") as process, asyncio.timeout(DEADLINE):
        _, said = await process.communicate()
    assert b"needs 3,000 watches" in said
    assert b'keys("prefix/") first' in said
    assert process.returncode


def test_watches_that_start_together_share_one_status_call() -> None:
    calls, may_fail = [], threading.Event()

    def status() -> None:
        calls.append(None)
        may_fail.wait(DEADLINE)
        raise PermissionDeniedError("no token")

    sources = TemplateSources(SimpleNamespace(status=status))
    before = set(threading.enumerate())  # not their number, because those of earlier tests may end meanwhile
    for number in range(50):
        sources.key(f"{number}/a")
    with ThreadPoolExecutor(1) as pool:
        started = pool.submit(sources.update_watches)
        wait_until(lambda: calls and len(set(threading.enumerate()) - before) > 50)
        count = len(calls)
        may_fail.set()
        with pytest.raises(PermissionDeniedError):
            started.result(DEADLINE)
    for watch in sources._watches.values():  # noqa: SLF001 - the command ends them by exiting
        watch.ending.cancel()
    assert count == 1


@pytest.mark.real
async def test_a_failing_command_is_logged_once_and_retried(node: Node, tmp_path: Path) -> None:
    there, done = tmp_path / "there", tmp_path / "done"
    command = f"sh -c 'test -e {there} && touch {done}'"
    async with running(node, "text", tmp_path / "out", "--exec", command) as process, asyncio.timeout(DEADLINE):
        assert process.stderr is not None
        assert b"exited with code 1" in await process.stderr.readline()
        there.touch()
        await until(done.exists)
        process.terminate()
        assert b"exited with code 1" not in await process.stderr.read()


def test_a_new_file_keeps_the_mode_of_the_old_one_and_symlinks_are_preserved(tmp_path: Path) -> None:
    out, link = tmp_path / "out", tmp_path / "link"
    out.touch(0o600)
    link.symlink_to("out")
    OutputFile(link, None, None).write("text")
    assert link.is_symlink()
    assert out.read_text() == "text"
    assert out.stat().st_mode & 0o777 == 0o600
    with pytest.raises(TemplateError, match="No such file or directory; keeping the old file"):
        OutputFile(tmp_path / "none" / "out", None, None).write("text")


def let_read(path: Path, kind: str) -> None:
    """Set an ACL by which one named user may read, and neither the group nor others."""
    entries = ((1, 6, -1), (2, 4, os.getuid()), (4, 0, -1), (16, 4, -1), (32, 0, -1))  # owner, user, group, mask, other
    acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)
    os.setxattr(path, f"system.posix_acl_{kind}", acl)


def rights(path: Path) -> tuple[int, dict[str, bytes]]:
    return path.stat().st_mode, {name: os.getxattr(path, name) for name in os.listxattr(path)}


@pytest.mark.parametrize("has_acl", [True, False])
def test_a_new_file_has_the_acl_and_attributes_of_the_old_one_and_no_others(tmp_path: Path, has_acl: bool) -> None:
    out = tmp_path / "out"
    out.touch(0o640)
    os.setxattr(out, "user.origin", b"here")
    let_read(*((out, "access") if has_acl else (tmp_path, "default")))
    before = rights(out)
    OutputFile(out, None, None).write("text")
    assert rights(out) == before


def test_a_new_file_gets_the_default_permissions_of_its_directory(tmp_path: Path) -> None:
    let_read(tmp_path, "default")
    (tmp_path / "other").touch()
    OutputFile(tmp_path / "out", None, None).write("text")
    assert rights(tmp_path / "out") == rights(tmp_path / "other")


def test_a_file_that_is_a_mount_point_is_written_in_place(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def busy(*_: object) -> None:
        raise OSError(errno.EBUSY, "Device or resource busy")

    monkeypatch.setattr(Path, "replace", busy)
    out = tmp_path / "hosts"
    out.write_text("old")
    OutputFile(out, None, None).write("new")
    assert out.read_text() == "new"
    assert list(tmp_path.iterdir()) == [out]


async def wait_for_watchers(node: Node, count: int) -> None:
    async with asyncio.timeout(DEADLINE):
        while f"\ngossip_watchers {count}.0\n" not in (await ask(node.http_address, "/metrics")).text:  # noqa: ASYNC110
            await asyncio.sleep(0.05)


@pytest.mark.real
async def test_only_the_sources_that_the_template_still_reads_are_watched(node: Node, tmp_path: Path) -> None:
    out = tmp_path / "out"
    async with running(node, "{{ service(key('active', 'none')) | map(attribute='port') | join }}", out):
        for port, name in ((1, "blue"), (2, "green"), (1, "blue")):
            await node.renew(name, port, ttl=3_600)
            await node.kv.put("active", name)
            await until(lambda port=port: content(out) == str(port))
            await wait_for_watchers(node, 2)


@pytest.mark.real
async def test_a_loop_over_all_services_or_keys_needs_no_watch_for_each(node: Node, tmp_path: Path) -> None:
    out = tmp_path / "out"
    for port in range(1, 4):
        await node.renew(f"s{port}", port, ttl=3_600)
        await node.kv.put(f"k/{port}", "v")
    source = "{% for name in services() %}{{ service(name)[0].port }}{% endfor %}"
    source += "{% for name in keys('k/') %}{{ key(name) }}{{ keys(name) | length }}{% endfor %}"
    async with running(node, source, out):
        await until(lambda: content(out) == "123v1v1v1")
        await wait_for_watchers(node, 2)


@pytest.mark.real
async def test_with_retry_the_command_starts_without_a_node_and_keeps_the_old_file(tmp_path: Path) -> None:
    out, address = tmp_path / "out", closed_port()
    out.write_text("old")
    async with running(SimpleNamespace(client_address=address), "{{ key('k', 'new') }}", out, "--retry") as process:
        assert b"keeping the current file" in await asyncio.wait_for(process.stderr.readline(), DEADLINE)
        assert content(out) == "old"
        async with Node(config(client_listen=address)):
            await until_written(out, lambda text: text == "new")


@pytest.mark.real
def test_the_documented_check_accepts_only_a_valid_nginx_fragment(tmp_path: Path) -> None:
    require_tools("nginx")
    file = OutputFile(tmp_path / "web.conf", f"'{ROOT}/examples/integrations/check-nginx' {{}}", None)
    file.write("upstream web { server 127.0.0.1:1 down; }")
    with pytest.raises(TemplateError, match="keeping the old file"):
        file.write("upstream web {}")


@pytest.mark.parametrize("call", ['service("")', 'service(key("unset"))', 'service("web", "")', 'keys("")'])
def test_an_empty_name_in_a_template_selects_nothing(tmp_path, call):
    (source := tmp_path / "in.j2").write_text(f"{{{{ {call} }}}}")
    with pytest.raises(ValueError, match="has an empty"):
        compile_template(source, TemplateSources(None).functions)()


@pytest.mark.real
async def test_a_key_leaves_the_file_when_it_expires_in_an_outage(tmp_path):
    out = tmp_path / "out"
    async with Node(config()) as node:
        await node.kv.put("grants/owner", "admin")
        async with running(node, "{{ keys('grants/') | join(' ') }}", out):
            await until(out.exists)
            await node.kv.put("grants/visitor", "admin", ttl=5)
            await until(lambda: "visitor" in out.read_text())
            await node.stop()
            await until(lambda: out.read_text() == "grants/owner")


@pytest.mark.real
async def test_the_command_ends_when_it_can_no_longer_render_the_file(node: Node, tmp_path: Path) -> None:
    await node.kv.put("banner", "sale")
    async with running(node, "{{ key('banner') }}", out := tmp_path / "out") as process, asyncio.timeout(DEADLINE):
        await until(out.exists)
        await node.kv.put("banner", "sale", ttl=0.1)
        assert b"there is no key 'banner'" in (await process.communicate())[1]
    assert (process.returncode, out.read_text()) == (4, "sale")
