"""The examples of use cases do what they show. Each of them checks itself."""

import re
import subprocess
import sys
from pathlib import Path
from textwrap import indent

import pytest

from tests.conftest import IN_CI
from tests.support.processes import DEADLINE

EXAMPLES = Path(__file__).parents[2] / "examples"
MISSING = 77
"""The exit code if the machine lacks a program."""


def run(program: Path, folder: Path, *flags: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, str(program), *flags],
        check=False,
        capture_output=True,
        text=True,
        timeout=DEADLINE,
        cwd=folder,
    )


@pytest.mark.long
@pytest.mark.parametrize("program", sorted(EXAMPLES.glob("use-cases/*/run_*.py")), ids=lambda path: path.parent.name)
def test_a_use_case_works_beside_the_real_programs(program: Path, tmp_path: Path) -> None:
    done = run(program, tmp_path, "--quick")
    if done.returncode == MISSING and not IN_CI:
        pytest.skip(done.stdout.strip())
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize(("folder", "docs"), [("use-cases", "examples"), ("learn", "docs")])
def test_what_the_pages_show_is_in_the_programs_that_are_run(folder: str, docs: str) -> None:
    files = "".join(path.read_text() for path in (EXAMPLES / folder).rglob("*.*") if path.suffix not in (".pyc", ".md"))
    pages = sorted((EXAMPLES.parent / docs / folder).glob("*.md"))
    shown = [
        piece
        for page in pages
        for piece in re.findall(r"```(?:python|nginx|yaml)\n(.*?)```", page.read_text(), re.DOTALL)
    ]
    assert shown
    for piece in shown:
        assert piece in files or indent(piece, "    ") in files, piece
