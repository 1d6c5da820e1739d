"""Today's package has every module that a release's docs or examples import, and accepts what a release accepted."""

from __future__ import annotations

import ast
import inspect
import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest

from gossip_grpc._moved import MOVED_MODULES
from tests.support.processes import DEADLINE
from tests.support.releases import RELEASES, ROOT, unpack

CORRECT_RELEASE = {
    # A tag is literal, but a list of tags may have quotes around it and spaces around an equals sign.
    r"""^setting tags variable ("|a = b)""": "0.2.0",
    r"^setting tags (flag|variable) ": "0.1.0",
    r"""^setting tags file "(a= b|a='b'|etag=)""": "neither",
    # 0.1.0 kept the quotes that `docker run --env-file` leaves, and took a URL for a relative path.
    r"""^setting (zone|data_dir|\w+_file) (flag |variable |file "\\?)["']""": "0.2.0",
    r"^setting (data_dir|\w+_file) .*https?://": "neither",
    # 0.8.0 took a list with spaces or semicolons for one prefix, and so kept no history.
    r"^setting history_prefixes \w+ .*\S[ ;]\S": "neither",
}
"""Wrong results of releases: a pattern of cases, and the release that reads them correctly. The first match wins."""

_IMPORT = re.compile(
    r"^[ >]*(?:from (gossip_grpc[\w.]*) import (\([^)]*\)|[\w, ]+)|import (gossip_grpc[\w.]*))", re.MULTILINE
)


@pytest.fixture(scope="module")
def releases(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    """The package, docs and examples of each release, by version."""
    if not (ROOT / ".git").exists():
        pytest.skip("a source archive has no history, and so no files of releases")
    folders = {version: tmp_path_factory.mktemp("release") for version in RELEASES}
    for version, commit in RELEASES.items():
        unpack(commit, folders[version], "gossip_grpc", "docs", "examples", "README.md")
    return folders


def source_of(tree: Path, module: str) -> Path:
    path = tree.joinpath(*module.split("."))
    return path / "__init__.py" if path.is_dir() else path.with_suffix(".py")


def definitions(source: Path) -> dict[str, ast.stmt]:
    """The public names that a module defines."""
    found: dict[str, ast.stmt] = {}
    for node in ast.parse(source.read_text(encoding="utf-8")).body if source.exists() else ():
        if isinstance(node, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
            found[node.name] = node
        elif isinstance(node, ast.Assign | ast.AnnAssign):
            names = (one for one in ast.walk(node) if isinstance(one, ast.Name) and isinstance(one.ctx, ast.Store))
            found |= {name.id: node for name in names}
    return {name: node for name, node in found.items() if not name.startswith("_")}


def lost_parts(name: str, released: ast.stmt | None, today: Any) -> Iterator[str]:
    """The methods and parameters that a class or a function no longer has."""
    if isinstance(released, ast.ClassDef):
        for method in released.body:
            if isinstance(method, ast.FunctionDef | ast.AsyncFunctionDef) and not re.match(r"_(?!_init)", method.name):
                if hasattr(today, method.name):
                    yield from lost_parts(f"{name}.{method.name}", method, getattr(today, method.name))
                else:
                    yield f"{name}.{method.name}"
    elif isinstance(released, ast.FunctionDef | ast.AsyncFunctionDef) and inspect.isfunction(today):
        parameters = inspect.signature(today).parameters
        arguments = (*released.args.args, *released.args.kwonlyargs)
        yield from (f"{name}({one.arg})" for one in arguments if one.arg not in parameters)


def find_imports(path: Path) -> Iterator[tuple[str, list[str]]]:
    """The modules of the package that a program or a page imports, each with the imported names."""
    for source, listed, whole in _IMPORT.findall(path.read_text(encoding="utf-8")):
        yield source or whole, re.findall(r"(\w+)(?: as \w+)?", listed)


def lost_imports(tree: Path) -> Iterator[str]:
    """What the docs and examples of a release import, or could import from the same modules, and no longer exists."""
    for path in tree.rglob("*"):
        if path.suffix not in (".md", ".py") or path.relative_to(tree).parts[0] == "gossip_grpc":
            continue
        builds_docs = path.suffix == ".py" and path.relative_to(tree).parts[0] == "docs"  # no model for users
        for module, imported in find_imports(path):
            try:
                today = import_module(module)
            except ImportError:
                yield module
                continue
            defined = definitions(source_of(tree, module))
            for name in imported if builds_docs else {*imported, *defined}:
                if not hasattr(today, name):
                    yield f"{module}.{name}"
                elif name in imported and not builds_docs:
                    yield from lost_parts(f"{module}.{name}", defined.get(name), getattr(today, name))


@pytest.mark.filterwarnings("ignore:gossip_grpc.* is deprecated:DeprecationWarning")
@pytest.mark.parametrize("version", RELEASES)
def test_modules_that_docs_and_examples_import_keep_their_names(releases: dict[str, Path], version: str) -> None:
    assert not set(lost_imports(releases[version]))


def test_a_lost_module_name_method_or_parameter_is_found(tmp_path: Path) -> None:
    (tmp_path / "README.md").write_text("import gossip_grpc.gone\nfrom gossip_grpc.ring import Ring")
    (tmp_path / "gossip_grpc").mkdir()
    (tmp_path / "gossip_grpc/ring.py").write_text("OLD = 1\nclass Ring:\n def old(s): ...\n def owners(self, old): ...")
    lost = {name.removeprefix("gossip_grpc.") for name in lost_imports(tmp_path)}
    assert lost == {"gone", "ring.OLD", "ring.Ring.old", "ring.Ring.owners(old)"}


@pytest.mark.parametrize(
    "module",
    [
        "sim",
        "sim.world",
        "demo.nodes",
        "core.members.phi",
        "core.members.detector",
        "core.state.digests",
        "cli.program",
    ],
)
def test_a_deprecated_module_warns_and_needs_no_optional_package(module: str) -> None:
    program = f"import sys; sys.modules['numpy'] = sys.modules['matplotlib'] = None; import gossip_grpc.{module}"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True, timeout=DEADLINE)
    assert "DeprecationWarning: gossip_grpc." in done.stderr


@pytest.mark.filterwarnings("ignore:gossip_grpc.* is deprecated:DeprecationWarning")
def test_every_former_import_path_leads_to_a_module() -> None:
    """A module that no release has documented needs no entry when it moves, but the existing entries stay."""
    names = [name for former, targets in MOVED_MODULES.items() for name in (former, *targets)]
    assert [name for name in names if find_spec(f"gossip_grpc.{name}") is None] == []
    assert import_module("gossip_grpc.node") is import_module("gossip_grpc.embedding.node")
    assert import_module("gossip_grpc.client.verbs.data").check_limit.__module__.endswith("operations.counters")


def read_inputs(tree: Path) -> dict[str, object]:
    """How the package in a folder reads the cases of inputs.py."""
    env = {name: text for name, text in os.environ.items() if not name.startswith("GOSSIP_")}
    command = [sys.executable, str(Path(__file__).with_name("inputs.py"))]
    with TemporaryDirectory() as folder:  # short enough for the path of a socket
        env |= {"PYTHONPATH": str(tree), "PYTHONSAFEPATH": "1"}
        done = subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True, check=False, timeout=600)
    assert done.returncode == 0, done.stderr
    return dict(json.loads(done.stdout))


@pytest.mark.long
def test_input_that_a_release_accepted_has_the_same_meaning(releases: dict[str, Path]) -> None:
    released = {version: read_inputs(tree) for version, tree in releases.items()}
    today = read_inputs(ROOT)
    problems = []
    for case in sorted({case for results in released.values() for case in results}):
        readings = {version: results[case] for version, results in released.items() if case in results}
        correct = next((version for pattern, version in CORRECT_RELEASE.items() if re.search(pattern, case)), "")
        expected = [readings[correct]] if correct in readings else readings.values()
        if correct != "neither" and any(today.get(case, "rejected") != reading for reading in expected):
            problems.append(f"{case}: {readings}, today {today.get(case, 'rejected')}")
    assert not problems, "\n".join(problems)
    assert all(len(results) > 1000 for results in released.values())
