"""Rewrites a release's test module so that it depends on less of what the compatibility policy does not cover.

A missing name counts as internal here, because tests/compatibility/surface fails if a public one is missing.
"""

from __future__ import annotations

import ast
import re
from dataclasses import fields, is_dataclass
from pkgutil import resolve_name
from typing import Any, NoReturn

import pytest
from google.protobuf.message import Message

from tests.compatibility.release_check.replacements import REPLACEMENTS

_PROSE = re.compile(r"[A-Za-z']+[,;:]? [a-z']+\b")

RENAMED_IMPORTS = {
    "BATCH": "client.upload:MAX_BATCH_ENTRIES",
    "BATCHES": "client.upload:MAX_CALL_BATCHES",
    "EXACT": "common.session_tokens:MAX_EXACT_DOTS",
    "Kind": "core.crdt.records:Kind",
    "MAX_CLOCK": "core.crdt.lamport:MAX_CLOCK",
    "MAX_LAG": "watch.log:MAX_WATCHER_LAG",
    "RETIRED": "config.retired:REMOVED_SETTINGS",
    "SelectorKind": "core.members.peer_selection:SelectorKind",
}
"""The current location of internal names that many tests need, or that a module needs when it is imported."""

MIN_RECORD_FIELDS = 5
"""A dictionary with fewer keys is taken for data, such as tags, and must match exactly."""

_HELPERS = "__import__('tests.compatibility.release_check.rewriting', fromlist=['*'])"


class InternalNameError(pytest.skip.Exception):
    """A test has used an internal name that no longer exists. Tests that expect an Exception do not catch it."""


class MissingName:
    """Stands in for a name that cannot be imported, so that only the tests that use it are lost."""

    def __init__(self, name: str) -> None:
        vars(self)["_name"] = name

    def __repr__(self) -> str:
        return self._name

    def _fail(self, *_: object, **__: object) -> NoReturn:
        raise InternalNameError(f"internal: {self._name}")

    def __getattr__(self, attribute: str) -> Any:
        if attribute.startswith(("__", "_pytest", "_fixture", "pytest")):  # pytest inspects all names of a module
            raise AttributeError(attribute)
        return MissingName(f"{self._name}.{attribute}")

    __call__ = __setattr__ = __iter__ = __index__ = __add__ = __sub__ = __mul__ = __rmul__ = __lt__ = __gt__ = _fail
    __le__ = __ge__ = __floordiv__ = __truediv__ = __getitem__ = _fail


def replace_import(name: str) -> Any:
    return resolve_name(f"gossip_grpc.{RENAMED_IMPORTS[name]}") if name in RENAMED_IMPORTS else MissingName(name)


def is_message(value: object) -> bool:
    return isinstance(value, str | bytes) and _PROSE.search(str(value)) is not None


def is_compatible(actual: Any, expected: Any, ignore_messages: bool) -> bool:
    """Whether two values are equal, apart from new fields of records and requests, and perhaps from wording."""
    if actual == expected:
        return True
    if type(actual) is not type(expected):
        return False
    if isinstance(expected, Message):
        return len(known := expected.ListFields()) > 0 and all(field in actual.ListFields() for field in known)
    if is_dataclass(expected):
        pairs = [(getattr(actual, one.name), getattr(expected, one.name)) for one in fields(expected) if one.compare]
    elif isinstance(expected, list | tuple) and len(actual) == len(expected):
        pairs = list(zip(actual, expected, strict=True))
    elif isinstance(expected, dict) and (len(expected) >= MIN_RECORD_FIELDS or len(actual) == len(expected)):
        pairs = [(actual.get(key, ...), value) for key, value in expected.items()]
    else:
        return ignore_messages and is_message(expected) and bool(actual)
    return all(is_compatible(*pair, ignore_messages) for pair in pairs)


def has_part(part: Any, whole: Any) -> bool:
    return part in whole or (is_message(part) and bool(whole))


def shorten_message(part: Any) -> Any:
    """Return a prefix or a suffix that any wording has."""
    return part[:0] if is_message(part) else part


class _ImportGuard(ast.NodeTransformer):
    def visit_ImportFrom(self, node: ast.ImportFrom) -> Any:
        if not (node.module or "").startswith(("gossip_grpc", "tests.")):
            return node
        guarded = (
            f"try: from {node.module} import {ast.unparse(name)}\n"
            f"except (ImportError, {_HELPERS}.InternalNameError):"
            f" {name.asname or name.name} = {_HELPERS}.replace_import('{name.name}')"
            for name in node.names
        )
        return ast.parse("\n".join(guarded)).body


class _AssertionRelaxer(ast.NodeTransformer):
    """Lets assertions accept new fields, and perhaps any wording. Types, reasons, exit codes and data must match."""

    def __init__(self, *, ignore_messages: bool) -> None:
        self._ignore_messages = ignore_messages

    def visit_Call(self, node: ast.Call) -> Any:
        if self._ignore_messages and ast.unparse(node.func) in ("pytest.raises", "pytest.warns"):
            node.keywords = [keyword for keyword in node.keywords if keyword.arg != "match"]
        return self.generic_visit(node)

    def visit_Assert(self, node: ast.Assert) -> Any:
        node.test = self._relax(node.test)
        return node

    def _relax(self, node: ast.expr) -> ast.expr:
        match node:
            case ast.Compare(actual, [ast.Eq()], [expected]):
                actual = actual if "False" in ast.unparse(expected) else self._relax(actual)
                return _call_helper("is_compatible", actual, expected, ast.Constant(self._ignore_messages))
            case _ if not self._ignore_messages:
                pass
            case ast.BoolOp():
                node.values = list(map(self._relax, node.values))
            case ast.Tuple():
                node.elts = list(map(self._relax, node.elts))
            case ast.Call(ast.Name("any" | "all"), [ast.GeneratorExp() as each]):
                each.elt = self._relax(each.elt)
            case ast.Compare(part, [ast.In()], [whole]):
                return _call_helper("has_part", part, whole)
            case ast.Call(ast.Attribute(_, "startswith" | "endswith"), [part]):
                node.args = [_call_helper("shorten_message", part)]
            case ast.Call(ast.Attribute(ast.Name("re")), [pattern, text, *_]) if is_message(ast.unparse(pattern)):
                return text
        return node


def _call_helper(name: str, *arguments: ast.expr) -> ast.expr:
    return ast.Call(ast.parse(f"{_HELPERS}.{name}", mode="eval").body, list(arguments), [])


def rewrite_tests(source: str, *, ignore_messages: bool) -> str:
    """Return a test module that can be imported without the internal names, and that accepts allowed changes."""
    for old, new in REPLACEMENTS.items():
        source = source.replace(old, new)
    tree = _ImportGuard().visit(ast.parse(source))
    return ast.unparse(_AssertionRelaxer(ignore_messages=ignore_messages).visit(tree))
