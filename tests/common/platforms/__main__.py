"""`python -m tests.common.platforms windows|macos [PYTEST ARGUMENTS]`: test_laptop.py, then those in portable.toml."""

import os
import subprocess
import sys
import tomllib
from subprocess import PIPE, STDOUT

import pytest

from tests.common.platforms.systems import HERE, PREFIXES


def run_portable_tests(system: str, arguments: list[str]) -> int:
    listed = tomllib.loads((HERE / "portable.toml").read_text(encoding="utf-8"))
    paths = [f"tests/{path}" for path in listed["tests"] + listed[system]["also"]]
    excluded = [f"--deselect=tests/{name}" for name in listed[system]["except"]]
    command = [*PREFIXES[system], "python", "-u", "-m", "pytest", "-m", "not long", *paths, *excluded, *arguments]
    with subprocess.Popen(command, stdin=PIPE, stdout=PIPE, stderr=STDOUT) as process:
        while output := process.stdout.read1():
            sys.stdout.buffer.write(output)
            sys.stdout.flush()
    return process.returncode


def main() -> int:
    system, *arguments = sys.argv[1:]
    # Wine boots with its first process, and shuts down after its last. This one stays until its stdin is closed.
    keeper = [*PREFIXES[system], "python", "-uc", "import sys; print(); sys.stdin.read()"]
    with subprocess.Popen(keeper, stdin=PIPE, stdout=PIPE, stderr=STDOUT) as process:
        process.stdout.readline()
        command = [sys.executable, "-m", "pytest", str(HERE / "test_laptop.py"), *arguments]
        codes = {subprocess.call(command, env={**os.environ, "TEST_SYSTEM": system})}
        codes.add(run_portable_tests(system, arguments))
    return int(codes - {pytest.ExitCode.NO_TESTS_COLLECTED} != {pytest.ExitCode.OK})


if __name__ == "__main__":
    sys.exit(main())
