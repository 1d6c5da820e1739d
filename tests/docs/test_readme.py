"""The pages are true: their Python programs have the right types and run."""

from __future__ import annotations

import asyncio
import re
import subprocess
import sys
from pathlib import Path
from textwrap import indent

import pytest

from tests.integrations.app_servers import avoid_midnight
from tests.ports import closed_port
from tests.processes import DEADLINE, cluster

ROOT = Path(__file__).parents[2]
PAGES = [
    "README.md",
    *(f"docs/{name}.md" for name in ("quick-start", "python", "data", "rate-limits", "pubsub")),
]


def programs_of(page: str) -> list[str]:
    return re.findall(r"```python\n(.*?)```", (ROOT / page).read_text(), re.DOTALL)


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
    async with cluster(3) as nodes:
        shown = ("127.0.0.1:7947", "127.0.0.1:8947", "127.0.0.1:9947")
        real = {address: node.client_address for address, node in zip(shown, nodes, strict=True)}
        real["127.0.0.1:7946"] = nodes[0].peer_address
        printed: dict[str, list[list[str]]] = {page: [] for page in PAGES}
        for page, _, program in PROGRAMS:
            for address, its in real.items():
                program = program.replace(address, its)  # noqa: PLW2901 - it is the same one
            printed[page].append(await run(program))
    readme, quick_start, python, data, rate_limits, pubsub = printed.values()
    assert readme == [["jobs: 1", "n0 alive", "n1 alive", "n2 alive"]]
    assert quick_start[1][0] == "jobs done by all workers: 2"
    assert quick_start[1][1:4] == ["n0 alive", "n1 alive", "n2 alive"]
    assert re.fullmatch(r"worker-0-\w+ alive", quick_start[1][4])
    assert quick_start[0] == ["hello", "5", "['apple', 'pear']"]
    assert python[0][:-1] == ["hello", "10", "['apple', 'pear']", "n0 alive", "n1 alive", "n2 alive"]
    assert python[0][-1] == quick_start[1][4].replace("alive", "left")
    assert python[1:] == [
        ["off", "100", "off 0.0"],
        ["worker left"],
        ["greeting hello"],
        ["deploys/web v1.2.3"],
    ]
    batch = "{'config/host': 'db2.internal', 'config/port': '5433'}"
    assert data == [["3"], ["1", "0"], [batch], ["['ann', 'bot']"]]
    assert rate_limits == [["True 1", "True 0", "False 0"]]
    assert pubsub == [["{'user/2': 'Bob'}"]]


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
async def test_the_rate_limit_example_shares_its_limit_with_the_next_worker(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    avoid_midnight()
    shown = re.findall(r"```py\n(.*?)```", (ROOT / "docs/quick-start.md").read_text(), re.DOTALL)[0]
    worker = shown.replace("127.0.0.1:7950?", f"{closed_port()}?timeout={DEADLINE}&").replace("/minute", "/day")
    worker += "app.get('/')(lambda: 'hello')\n"
    worker += "print(sum(app.test_client().get('/').status_code == 200 for _ in range(60)))\n"
    assert [await run(worker), await run(worker)] == [["60"], ["40"]]


def test_what_is_shown_of_embedding_is_in_the_programs_that_are_run() -> None:
    files = "".join(file.read_text() for file in (ROOT / "examples/embedding").glob("*.py"))
    shown = programs_of("docs/embedding.md")
    assert len(shown) >= 4
    for piece in shown:
        assert piece in files or indent(piece, "    ") in files, piece
