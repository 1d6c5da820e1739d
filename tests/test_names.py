"""Naming rules: class names are unique, and numeric constants name their subject."""

import ast
from collections import defaultdict
from pathlib import Path

import pytest

import gossip_grpc
import gossip_grpc.client

PACKAGE = Path(gossip_grpc.__file__).parent

PUBLIC_CONSTANTS = {"cli/base.py: INTERRUPTED", "lab/sim/trees.py: LATENCY"}
"""Released documentation imports these, so they keep their names."""


@pytest.fixture(scope="module")
def modules():
    paths = (path for path in sorted(PACKAGE.rglob("*.py")) if "gen" not in path.relative_to(PACKAGE).parts)
    return {path.relative_to(PACKAGE).as_posix(): ast.parse(path.read_text(encoding="utf-8")) for path in paths}


def duplicate_classes(modules):
    """Class names that are defined twice. A public client type may have the name of the core type it mirrors."""
    paths_by_name = defaultdict(list)
    for path, tree in modules.items():
        for node in ast.walk(tree):
            if isinstance(node, ast.ClassDef):
                is_public = path.startswith("client/") and node.name in gossip_grpc.client.__all__
                if not is_public:
                    paths_by_name[node.name.lstrip("_")].append(path)
    return {name: paths for name, paths in paths_by_name.items() if len(paths) > 1}


def is_numeric(node):
    match node:
        case ast.Constant(value):
            return type(value) in (int, float)
        case ast.UnaryOp(operand=operand):
            return is_numeric(operand)
        case ast.BinOp(left=left, right=right):
            return is_numeric(left) or is_numeric(right)
        case ast.Tuple(elts=items):
            return bool(items) and all(map(is_numeric, items))
    return False


def one_word_constants(modules):
    return {
        f"{path}: {name.id}"
        for path, tree in modules.items()
        for node in tree.body
        if isinstance(node, ast.Assign | ast.AnnAssign) and is_numeric(node.value)
        for name in ast.walk(node)
        if isinstance(name, ast.Name) and isinstance(name.ctx, ast.Store) and "_" not in name.id.strip("_")
    }


@pytest.mark.no_cover
def test_no_two_classes_share_a_name(modules):
    assert duplicate_classes(modules) == {}


def test_numeric_constants_name_their_subject_and_role(modules):
    assert one_word_constants(modules) == PUBLIC_CONSTANTS


def test_violations_are_found():
    modules = {
        "a.py": ast.parse("class Stream: ...\nPATIENCE = 5.0\nPOLL_TIMEOUT = 1\nPREFIX = 'a'"),
        "b.py": ast.parse("class _Stream: ...\nSHORTEST, MAX_SIZE = 1, 4 << 10"),
    }
    assert duplicate_classes(modules) == {"Stream": ["a.py", "b.py"]}
    assert one_word_constants(modules) == {"a.py: PATIENCE", "b.py: SHORTEST"}
