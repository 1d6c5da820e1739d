"""Files that people write: whatever editor saves them, they mean the same, or the error names the cause."""

import ast
import re
from pathlib import Path

import pytest

import gossip_grpc
from gossip_grpc.common import input_files
from gossip_grpc.errors import ConfigError

TEXT = "a = 1\nb = 'ü'\n\nc = 2"

ENCODED = {"utf-8": TEXT.encode(), "byte order mark": TEXT.encode("utf-8-sig")}
encodings = pytest.mark.parametrize("raw", ENCODED.values(), ids=ENCODED)


@pytest.fixture
def file(tmp_path: Path) -> Path:
    return tmp_path / "file"


@encodings
def test_a_byte_order_mark_is_no_part_of_the_text(file: Path, raw: bytes) -> None:
    file.write_bytes(raw)
    assert input_files.read_text(file) == TEXT
    assert input_files.read_toml(file) == {"a": 1, "b": "ü", "c": 2}


@pytest.mark.parametrize("end", ["\r\n", "\r"])
def test_line_endings_are_normalized(file: Path, end: str) -> None:
    file.write_bytes(TEXT.replace("\n", end).encode())
    assert input_files.read_text(file) == TEXT


@encodings
def test_text_is_appended_without_a_second_byte_order_mark(file: Path, raw: bytes) -> None:
    file.write_bytes(raw)
    input_files.append_text(file, "\nd = 'ö'\n")
    assert input_files.read_text(file) == f"{TEXT}\nd = 'ö'\n"


def test_a_missing_file_is_created_as_utf_8(file: Path) -> None:
    input_files.append_text(file, "ö")
    assert file.read_bytes() == "ö".encode()


@pytest.mark.parametrize(
    ("raw", "line"),
    [
        ("\n\nzone = 'Köln'".encode("cp1252"), 3),
        (b"\xef\xbb\xbfa\n\xfc", 2),
        ("a = 1".encode("utf-16"), 1),
        ("a = 1".encode("utf-16-le"), 1),
        (b"a\nb\0", 2),
    ],
)
def test_invalid_utf_8_is_rejected_with_its_line(file: Path, raw: bytes, line: int) -> None:
    file.write_bytes(raw)
    with pytest.raises(ConfigError, match=rf"file: is not UTF-8 \(line {line}\); save it as UTF-8"):
        input_files.read_text(file)


def test_a_file_whose_comments_may_have_any_encoding_still_must_not_be_utf_16(file: Path) -> None:
    file.write_text("a key", encoding="utf-16")
    with pytest.raises(ConfigError, match="save it as UTF-8"):
        input_files.read_text(file, errors="replace")


def test_reading_stops_at_the_size_limit(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(input_files, "MAX_FILE_BYTES", 10)
    file.write_bytes(b"0123456789")
    assert input_files.read_text(file) == "0123456789"
    endless = Path("/dev/zero")
    with pytest.raises(ConfigError, match="/dev/zero: is larger than the maximum of 16 MiB"):
        input_files.read_text(endless)


# Nobody else reads them

READERS = {"open", "fdopen", "read_text", "read_bytes", "File", "FileSystemLoader"}
ELSEWHERE = {
    "cli/token.py": "opens the access file only to lock it",
    "cli/__init__.py": "standard streams",
    "cli/exits.py": "/dev/null",
    "cli/debug.py": "the archive that it writes",
    "cli/proto.py": "the package's own schema",
    "cli/event.py": "a payload, which is sent as it is",
    "cli/kv.py": "a value, likewise",
    "cli/conditional.py": "a value, likewise",
    "cli/editor.py": "the edited value, which is saved as it is",
    "cli/query.py": "a payload, likewise",
    "cli/disk.py": "the backup that it writes",
    "cli/backup_keys.py": "its copy of a backup",
    "cli/folder_keys.py": "values, which are sent as they are",
    "cli/template_output.py": "what it has written itself",
    "client/streaming/mirror_cache.py": "the cache file that it has written itself",
    "client/transport/pipeline/routing.py": "streams",
    "process/security/sources.py": "hashes the bytes of a file, to notice that it was replaced",
    "node/embedding/worker_slots.py": "a lock file",
    "process/runtime/directories.py": "what its workers have written",
    "client/limiter/host/database.py": "the table of rate limits",
    "node/host_node/__main__.py": "the pipe from its parent",
    "lab/commands/simulate_cluster.py": "scenarios of the package",
    "lab/demo/nodes.py": "logs of its nodes",
    "lab/demo/services.py": "a list of the package",
    "node/bare_node.py": "ports and disks",
    "node/server/servicers/cluster.py": "a copy of the database",
    "node/storage/database_checks.py": "the database",
    "node/storage/writer.py": "likewise",
    "node/storage/log_frames.py": "its write-ahead log",
    "node/storage/log_marker.py": "its marker of that log",
    "node/storage/backup_files.py": "a backup",
    "node/storage/journal.py": "the journal of the history",
    "node/web/page.py": "the page of the package",
}
"""What modules read that people have not written."""


def reads(source: str) -> bool:
    """Whether a module opens files, or knows TOML."""
    for node in ast.walk(ast.parse(source)):
        called = re.split(r"\W", ast.unparse(node.func)) if isinstance(node, ast.Call) else [""]
        if called[-1] in READERS and called[0] != "input_files":
            return True
        if isinstance(node, ast.Import | ast.ImportFrom) and "tomllib" in ast.unparse(node):
            return True
    return False


@pytest.mark.no_cover
@pytest.mark.long
def test_user_files_are_read_only_through_input_files() -> None:
    package = Path(gossip_grpc.__file__).parent
    found = {
        path.relative_to(package).as_posix()
        for path in package.rglob("*.py")
        if reads(path.read_text(encoding="utf-8")) and path.name != "input_files.py" and path.parent.name != "platforms"
    }
    assert found == set(ELSEWHERE), (
        "use gossip_grpc/common/input_files.py for what people write; else say here what it is"
    )


@pytest.mark.parametrize(
    "source", ["open('a')", "Path(p).read_text()", "with p.open() as f: pass", "click.File('rb')", "import tomllib"]
)
def test_the_check_detects_a_file_read_elsewhere(source: str) -> None:
    assert reads(source)
