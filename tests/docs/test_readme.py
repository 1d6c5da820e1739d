"""The pages are true: their Python programs have the right types and run."""

import asyncio
import os
import re
import subprocess
import sys
from pathlib import Path
from textwrap import indent

import pytest

from gossip_grpc import AsyncClient, PermissionDeniedError
from gossip_grpc.process.security.access import Role
from tests.process.security.test_access import TOKENS, access, of_role, serving
from tests.support.ports import free_ports
from tests.support.processes import DEADLINE, cluster

ROOT = Path(__file__).parents[2]
PAGES = [
    "README.md",
    *(f"docs/{name}.md" for name in ("quick-start", "python", "data", "rate-limits", "pubsub")),
]


def programs_of(page: str) -> list[str]:
    return re.findall(r"```python\n(.*?)```", (ROOT / page).read_text(), re.DOTALL)


def short_lived_worker() -> str:
    """The program of docs/embedding.md that joins a cluster for one job."""
    return re.findall(r"```py\n(.*?)```", (ROOT / "docs/embedding.md").read_text(), re.DOTALL)[0]


def readme_session() -> str:
    """The shell commands of the README's example."""
    return re.findall(r"```sh\n(gossip-grpc node .*?)```", (ROOT / "README.md").read_text("utf-8"), re.DOTALL)[0]


PROGRAMS = [(page, number, program) for page in PAGES for number, program in enumerate(programs_of(page))]


async def run(program: str) -> list[str]:
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-c", program), stdout=asyncio.subprocess.PIPE, stderr=subprocess.PIPE
    )
    try:
        async with asyncio.timeout(DEADLINE):
            stdout, stderr = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
    assert process.returncode == 0, f"{program}\n{stderr.decode()}"
    return stdout.decode().splitlines()


@pytest.mark.long
async def test_the_python_programs_run_and_print_what_they_say(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TMPDIR", str(tmp_path))  # for the worker's slot
    async with cluster(3, "--initial-voters=n0,n1,n2") as nodes:
        shown = ("127.0.0.1:7947", "127.0.0.1:8947", "127.0.0.1:9947")
        real = {address: node.client_address for address, node in zip(shown, nodes, strict=True)}
        real["127.0.0.1:7946"] = nodes[0].peer_address
        printed: dict[str, list[list[str]]] = {page: [] for page in PAGES}
        for page, _, program in PROGRAMS:
            for address, its in real.items():
                program = program.replace(address, its)  # noqa: PLW2901 - it is the same one
            printed[page].append(await run(program))
        worker = await run(short_lived_worker().replace("127.0.0.1:7946", nodes[0].peer_address))
    assert worker[:4] == ["jobs done by all workers: 1", "n0 alive", "n1 alive", "n2 alive"]
    assert re.fullmatch(r"worker-0-\w+ alive", worker[-1])
    readme, quick_start, python, data, rate_limits, pubsub = printed.values()
    assert readme == [["dark mode: off", "orders: 1", "checkout: 127.0.0.1:8080"]]
    assert quick_start == [["hello", "5", "['apple', 'pear']"]]
    assert python[0] == ["hello", "10", "['apple', 'pear']", "n0 alive", "n1 alive", "n2 alive"]
    has_lock = any("client.lock(" in program for *_, program in PROGRAMS)  # this also runs on the last release's pages
    assert python[1:] == [
        ["off", "100", "off 0.0"],
        ["sale"],
        *[["running tonight's job"]] * has_lock,
        ["worker left"],
        ["greeting hello"],
        ["deploys/web v1.2.3"],
    ]
    batch = "{'config/host': 'db2.internal', 'config/port': '5433'}"
    has_touch = any(".touch(" in program for *_, program in PROGRAMS)
    assert data == [["3"], ["1", "0"], [batch], ["['ann', 'bot']"], *[["{'user': 'ann'}"]] * has_touch]
    assert rate_limits == [["True 1", "True 0", "False 0"]]
    assert pubsub == [["{'user/2': 'Bob'}"]]


@pytest.mark.long
async def test_the_service_channel_of_the_guide_works_with_the_tokens_that_it_names(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    [program] = [program for program in programs_of("docs/discovery.md") if "client.channel" in program]
    entries = (of_role(role, service=["shop"]) for role in (Role.READ, Role.WRITE))
    async with serving(access_file=access(tmp_path / "access.toml", *entries)) as node:
        monkeypatch.setenv("GOSSIP_ADDRESS", node.client_address)
        monkeypatch.setenv("GOSSIP_TOKEN", TOKENS[Role.WRITE])
        assert await run(program) == ["b'hello'"]
        async with AsyncClient(node.client_address, token=TOKENS[Role.READ]) as reader:
            await node.renew("shop", 1, address="127.0.0.1", ttl=60)
            async with reader.channel("shop"):
                pass
            with pytest.raises(PermissionDeniedError):
                async with reader.channel("other"):
                    pass


@pytest.mark.long
def test_the_python_programs_have_the_right_types(tmp_path: Path) -> None:
    names = []
    for page, number, program in PROGRAMS:
        name = tmp_path / f"{Path(page).stem.lower()}_{number}.py"
        name.write_text(program)
        names.append(str(name))
    command = [sys.executable, "-m", "mypy", "--config-file", str(ROOT / "pyproject.toml"), *names]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.long
def test_the_commands_of_the_readme_work_when_they_are_pasted_together(tmp_path: Path) -> None:
    ports = dict(zip(("7946", "7947", "8946", "8947"), free_ports(4), strict=True))
    script = re.sub(r"127\.0\.0\.1:(\d+)", lambda found: ports[found[1]], readme_session())
    assert script.count("--join") == script.count("gossip-grpc node") == 2
    defaults = {"GOSSIP_PEER_LISTEN": ports["7946"], "GOSSIP_CLIENT_LISTEN": ports["7947"]}
    defaults["DEFAULT_GOSSIP_IN_MEMORY"] = ""
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    done = subprocess.run(
        ["timeout", str(DEADLINE), "bash", "-ec", f"trap 'kill $(jobs -p); wait' EXIT\n{script}"],
        cwd=tmp_path,
        env={**os.environ, **defaults, "GOSSIP_ADDRESS": ports["7947"], "PATH": path},
        capture_output=True,
        text=True,
        check=False,
    )
    assert (done.stdout, done.stderr) == ("ready\non\n", "")


def test_the_front_page_shows_the_program_of_the_readme() -> None:
    assert programs_of("docs/index.md") == programs_of("README.md")


def test_the_figures_of_the_readme_are_those_of_the_benchmarks() -> None:
    readme = (ROOT / "README.md").read_text("utf-8")
    rows = re.findall(r"^\| \[.*\]\((docs/benchmarks/.*)#.*\) \|(.*)", readme, re.MULTILINE)
    assert len(rows) >= 5
    for page, cells in rows:
        figures = set(re.findall(r"\d[\d,.]*", cells))
        measured = [set(line.strip("| ").split(" | ")) for line in (ROOT / page).read_text("utf-8").splitlines()]
        assert any(figures <= row for row in measured), f"no row of {page} has {figures}"


def test_what_is_shown_of_embedding_is_in_the_programs_that_are_run() -> None:
    files = "".join(file.read_text() for file in (ROOT / "examples/embedding").glob("*.py"))
    shown = programs_of("docs/embedding.md")
    assert len(shown) >= 4
    for piece in shown:
        assert piece in files or indent(piece, "    ") in files, piece
