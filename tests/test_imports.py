"""Imports point down the tables of the source map, and the core does no IO."""

import ast
import re
from pathlib import Path

import pytest

import gossip_grpc

PACKAGE = Path(gossip_grpc.__file__).parent
CORE = PACKAGE / "core"

SHARED = [PACKAGE / f"common/{name}.py" for name in ("backoff", "rate_limit", "request_ids", "session_tokens")]
"""Pure as the core is: clients use it too."""

OURS = ("gossip_grpc.core", "gossip_grpc.errors", *(f"gossip_grpc.common.{path.stem}" for path in SHARED))
OTHERS = {"xxhash"}
PURE = {
    "bisect",
    "collections",
    "collections.abc",
    "contextlib",
    "dataclasses",
    "enum",
    "functools",
    "heapq",
    "itertools",
    "json",
    "math",
    "operator",
    "random",
    "re",
    "typing",
}


def violations(source: str) -> list[str]:
    """The forbidden imports and calls in a module of the core, one line each."""
    found = []
    for node in ast.walk(ast.parse(source)):
        modules = []
        if isinstance(node, ast.Import):
            modules = [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            modules = [f"{'.' * node.level}{node.module or ''}"]
        for module in modules:
            is_ours = any(module == name or module.startswith(f"{name}.") for name in OURS)
            if not (is_ours or module in OTHERS or module in PURE):
                found.append(f"imports {module}")
        if isinstance(node, ast.ImportFrom) and node.module == "random":
            found += [f"imports random.{alias.name}" for alias in node.names if alias.name != "Random"]
        if isinstance(node, ast.Import):
            found += [f"renames {alias.name}" for alias in node.names if alias.name == "random" and alias.asname]
        if isinstance(node, ast.Attribute) and ast.unparse(node.value) == "random" and node.attr != "Random":
            found.append(f"uses random.{node.attr}")
        if isinstance(node, ast.Name) and node.id in ("__import__", "open", "eval", "exec"):
            found.append(f"uses {node.id}")
    return found


def test_there_is_a_core_to_look_at() -> None:
    assert {"engine.py", "store.py", "lamport.py"} <= {path.name for path in CORE.rglob("*.py")}


@pytest.mark.parametrize("path", SHARED + sorted(CORE.rglob("*.py")), ids=lambda path: path.stem)
def test_core_module_imports_nothing_but_pure_modules_and_uses_no_global_randomness(path: Path) -> None:
    assert violations(path.read_text(encoding="utf-8")) == []


@pytest.mark.parametrize(
    ("source", "complaint"),
    [
        ("import grpc.aio", "imports grpc.aio"),
        ("import asyncio", "imports asyncio"),
        ("from google.protobuf import message", "imports google.protobuf"),
        ("import sqlite3", "imports sqlite3"),
        ("def f():\n    import time", "imports time"),
        ("from datetime import datetime", "imports datetime"),
        ("import os", "imports os"),
        ("import socket", "imports socket"),
        ("import threading", "imports threading"),
        ("import structlog", "imports structlog"),
        ("from gossip_grpc import wire", "imports gossip_grpc"),
        ("from gossip_grpc.node.wire import PROTOCOL", "imports gossip_grpc.node.wire"),
        ("from gossip_grpc.corelike import x", "imports gossip_grpc.corelike"),
        ("from . import store", "imports ."),
        ("import random\nrandom.shuffle([])", "uses random.shuffle"),
        ("from random import choice", "imports random.choice"),
        ("import random as r", "renames random"),
        ("__import__('time')", "uses __import__"),
    ],
)
def test_the_rule_sees_what_it_forbids(source: str, complaint: str) -> None:
    assert complaint in violations(source)


def test_the_rule_allows_a_seeded_generator() -> None:
    assert violations("import random\nfrom gossip_grpc.core.replica.store import Store\nrng = random.Random(1)") == []


# Imports between modules

Imports = dict[str, set[str]]


def named(cell: str) -> list[str]:
    """The names in backticks."""
    return re.findall(r"`([^`]+)`", cell)


def read_layers(package: str) -> list[list[str]]:
    """The rows of the first table in the package's README, from the top, with the modules that each names."""
    text = (PACKAGE.parent / package.replace(".", "/") / "README.md").read_text(encoding="utf-8")
    table = re.search(r"(?m)^(\|.*\n)+", text).group().splitlines()[2:]
    return [[name.removesuffix(".py").rstrip("/") for name in named(row.split("|")[1])] for row in table]


def sources() -> dict[str, str]:
    """The source of all modules by name, except generated ones."""
    found = {}
    for path in PACKAGE.rglob("*.py"):
        parts = path.relative_to(PACKAGE.parent).with_suffix("").parts
        if "gen" not in parts:
            found[".".join(parts).removesuffix(".__init__")] = path.read_text(encoding="utf-8")
    return found


def imports(modules: dict[str, str]) -> Imports:
    """Which modules of ours each one imports, wherever it does; generated ones are `gossip_grpc.gen`."""
    found: Imports = {}
    for name, source in modules.items():
        meant: set[str] = set()
        for node in ast.walk(ast.parse(source)):
            if isinstance(node, ast.Import):
                meant |= {alias.name for alias in node.names}
            elif isinstance(node, ast.ImportFrom):
                assert not node.level, f"{name} imports by a relative name"
                longer = [f"{node.module}.{alias.name}" for alias in node.names]
                meant |= {one if one in modules else str(node.module) for one in longer}
        ours = {one for one in meant if one.split(".")[0] == "gossip_grpc"}
        found[name] = {"gossip_grpc.gen" if one.startswith("gossip_grpc.gen") else one for one in ours} - {name}
    return found


def part(package: str, module: str) -> str | None:
    """The file or folder of the package that has the module, if any."""
    if module == package:
        return "__init__"
    return module.removeprefix(f"{package}.").split(".")[0] if module.startswith(f"{package}.") else None


def upward_imports(package: str, layers: list[list[str]], found: Imports) -> list[str]:
    """The imports within the package that do not point to a lower row. An unlisted `__init__` is above all rows."""
    depths = {"__init__": -1} | {name: depth for depth, row in enumerate(layers) for name in row}
    return [
        f"{module} imports {other}"
        for module, others in found.items()
        for other in others
        if (upper := part(package, module)) and (lower := part(package, other))
        if upper != lower and depths[upper] >= depths[lower]
    ]


def circle(found: Imports) -> list[str]:
    """Modules that import each other in a circle, or in a chain that ends in one; none if there is no circle."""
    left = {name: set(others) for name, others in found.items()}
    while free := [name for name, others in left.items() if not others & left.keys()]:
        for name in free:
            del left[name]
    return sorted(left)


@pytest.fixture(scope="module")
def found() -> Imports:
    return imports(sources())


MAPPED = ["gossip_grpc", "gossip_grpc.node", "gossip_grpc.client", "gossip_grpc.core"]


@pytest.mark.parametrize("package", MAPPED)
def test_the_map_has_a_row_for_each_part(found: Imports, package: str) -> None:
    parts = {part(package, module) for module in [*found, "gossip_grpc.gen"]} - {None, "__init__"}
    assert parts == {name for row in read_layers(package) for name in row} - {"__init__"}


@pytest.mark.parametrize("package", MAPPED)
def test_each_row_imports_only_those_below_it(found: Imports, package: str) -> None:
    assert upward_imports(package, read_layers(package), found) == []


def test_imports_that_point_upwards_or_sideways_are_found() -> None:
    found = {"p.a": {"p.b.x"}, "p.b.x": {"p.b.y", "p.c", "q"}, "p.c": {"p.a"}}
    assert upward_imports("p", [["a"], ["b", "c"]], found) == ["p.b.x imports p.c", "p.c imports p.a"]


@pytest.mark.parametrize(
    ("upper", "lower"),
    [
        ("client", "core"),  # a client starts without the engine's code
        ("integrations", "node"),
        ("process.config", "process.runtime"),
        ("process.security", "process.runtime"),
    ],
)
def test_a_part_does_without_another(found: Imports, upper: str, lower: str) -> None:
    used = {other for module, others in found.items() if part(f"gossip_grpc.{upper}", module) for other in others}
    assert used
    assert not [other for other in used if part(f"gossip_grpc.{lower}", other)]


def test_there_are_no_import_cycles(found: Imports) -> None:
    assert circle(found) == []


def test_cycles_through_local_and_type_checking_imports_are_found() -> None:
    modules = {
        "gossip_grpc.a": "from gossip_grpc.b import x",
        "gossip_grpc.b": "def f():\n    from gossip_grpc import c",
        "gossip_grpc.c": "if TYPE_CHECKING:\n    import gossip_grpc.a",
        "gossip_grpc.d": "import os",
    }
    assert circle(imports(modules)) == ["gossip_grpc.a", "gossip_grpc.b", "gossip_grpc.c"]
    assert circle(imports(modules | {"gossip_grpc.c": "import gossip_grpc.d"})) == []
