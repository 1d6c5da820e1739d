"""Platform differences stay in gossip_grpc/common/platforms, and no file depends on the locale.

mypy for win32 and darwin finds the calls that a system lacks. This finds conditions, and calls that behave differently.
"""

import ast
import re
import subprocess
import sys
from pathlib import Path

import pytest

import gossip_grpc

PACKAGE = Path(gossip_grpc.__file__).parent

SYSTEM_MODULES = {"fcntl", "resource", "termios", "tty", "pwd", "grp", "msvcrt", "winreg", "psutil"}
SYSTEM_NAMES = {"sys.platform", "os.name", "platform.system", "os.fsync", "shlex.split", "socket.SO_REUSEADDR"}
SYSTEM_METHODS = {"add_signal_handler", "add_reader", "add_writer", "as_uri"}


def is_platform_specific(node: ast.AST) -> bool:
    match node:
        case ast.Import(names):
            return any(alias.name in SYSTEM_MODULES for alias in names)
        case ast.ImportFrom(module, names):
            return module in SYSTEM_MODULES or any(f"{module}.{alias.name}" in SYSTEM_NAMES for alias in names)
        case ast.Attribute(owner, name):
            return name in SYSTEM_METHODS or f"{getattr(owner, 'id', '')}.{name}" in SYSTEM_NAMES
        case ast.Call(ast.Name("hasattr" | "getattr"), [ast.Name("os" | "signal" | "socket" | "select" | "time"), *_]):
            return True
        case ast.keyword("start_new_session" | "process_group" | "creationflags" | "preexec_fn"):
            return True
        case ast.Constant(str(text)):
            return re.match(r"/(proc|tmp|dev/\w+|bin)\b", text) is not None and text != "/dev/stdout"
    return False


def uses_the_locale(node: ast.AST) -> bool:
    if not isinstance(node, ast.Call):
        return False
    name = getattr(node.func, "attr", None) or getattr(node.func, "id", "")
    owner = getattr(getattr(node.func, "value", None), "id", "")
    keywords = {keyword.arg: getattr(keyword.value, "value", None) for keyword in node.keywords}
    words = [*(getattr(argument, "value", None) for argument in node.args), keywords.get("mode")]
    mode = next((word for word in words if isinstance(word, str) and re.fullmatch("[rwxa][bt+]*", word)), "")
    if keywords.get("encoding") in ("utf-8", "utf-8-sig") or "b" in mode:
        return False
    if name in ("read_text", "write_text"):
        return bool(isinstance(node.func, ast.Attribute) and owner != "input_files")
    if name == "open" and isinstance(node.func, ast.Attribute):  # ports, streams and databases have this method too
        return bool(mode) or (not node.args and re.search("(?i)path|file| / ", ast.unparse(node.func)) is not None)
    if name.endswith("TemporaryFile"):
        return bool(mode)
    return name in ("open", "fdopen", "File", "TextIOWrapper", "FileHandler") or keywords.get("text") is True


@pytest.mark.no_cover
def test_the_package_is_portable_outside_platforms_and_uses_utf_8_everywhere() -> None:
    found = [
        f"{path.relative_to(PACKAGE)}:{node.lineno}: {ast.unparse(node)}"
        for path in PACKAGE.rglob("*.py")
        for node in ast.walk(ast.parse(path.read_bytes()))
        if uses_the_locale(node) or (is_platform_specific(node) and path.parent.name != "platforms")
    ]
    assert not found, "\n".join(['use gossip_grpc/common/platforms, or pass encoding="utf-8":', *found])


@pytest.mark.parametrize(
    ("rule", "source"),
    [
        (is_platform_specific, "sys.platform == 'linux'"),
        (is_platform_specific, "from os import name"),
        (is_platform_specific, "import fcntl"),
        (is_platform_specific, "hasattr(os, 'fork')"),
        (is_platform_specific, "Path('/proc/self')"),
        (is_platform_specific, "get_running_loop().add_signal_handler(1, f)"),
        (is_platform_specific, "Popen(command, start_new_session=True)"),
        (uses_the_locale, "open(name)"),
        (uses_the_locale, "path.open()"),
        (uses_the_locale, "log.open('w', encoding='latin-1')"),
        (uses_the_locale, "log.read_text(errors='replace')"),
        (uses_the_locale, "NamedTemporaryFile(mode='w')"),
        (uses_the_locale, "run(command, text=True)"),
    ],
)
def test_the_rules_find_what_they_forbid(rule, source: str) -> None:
    assert any(map(rule, ast.walk(ast.parse(source))))


@pytest.mark.real
def test_a_lazy_import_reports_the_real_error() -> None:
    fault = "import os, gossip_grpc; del os.fork; os.register_at_fork = lambda **_: os.fork"
    command = [sys.executable, "-c", f"{fault}; from gossip_grpc import Client"]
    assert "has no attribute 'fork'" in subprocess.run(command, capture_output=True, text=True, check=False).stderr
