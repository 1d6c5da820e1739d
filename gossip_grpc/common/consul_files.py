"""Finds and reads the configuration files of a Consul agent, as its option `-config-dir` does."""

from pathlib import Path

from gossip_grpc.common import hcl, input_files, paths
from gossip_grpc.errors import ConfigError

MAX_FILES, MAX_FOLDER_CHARACTERS = 2_000, 8 << 20

DEFINITION_KEYS = "service", "services", "check", "checks"
"""The top-level names that define services and checks. All others are settings of the agent."""

SUFFIXES = ".json", ".hcl"

type Texts = tuple[tuple[str, str], ...]
"""The path and the text of each file, in the order in which they apply."""


def read_texts(path: str) -> Texts:
    """Read a file, or those in a folder that end in `.json` or `.hcl`, by name. Subfolders are skipped.

    Raises:
        ConfigError: one cannot be read, or they are too many or too large.
    """
    if not paths.is_dir(Path(path)):
        return ((path, input_files.read_text(path)),)
    found, size = [], 0
    for file in _list_files(Path(path)):
        if paths.exists(file) and not paths.is_file(file):  # opening a pipe would wait for a writer
            raise ConfigError(f"{file}: is not a regular file")
        found.append((str(file), text := input_files.read_text(file)))
        if (size := size + len(text)) > MAX_FOLDER_CHARACTERS:
            raise ConfigError(f"{path}: its files have more than the maximum of {MAX_FOLDER_CHARACTERS >> 20} MiB")
    return tuple(found)


def parse_file(path: str, text: str) -> hcl.Block:
    """Parse one file, whose top-level names ignore case. Consul skips an empty one. Raises ConfigError."""
    document = hcl.parse(path, text) if text.strip() else hcl.Block(1)
    folded = hcl.Block(1)
    for name, value in document.items():
        folded.add(name.lower(), value)
    return folded


def _list_files(folder: Path) -> list[Path]:
    try:
        names = sorted(one.name for one in folder.iterdir() if one.name.endswith(SUFFIXES))
    except OSError as error:
        raise ConfigError(f"{folder}: cannot be read ({error.strerror}); check its permissions") from None
    if len(names) > MAX_FILES:
        raise ConfigError(f"{folder}: has {len(names):,} files; at most {MAX_FILES:,} are allowed, so merge some")
    return [folder / name for name in names if not paths.is_dir(folder / name)]
