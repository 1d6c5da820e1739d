"""Reads a folder of files as keys, for `kv load`.

A file that is missed would lose its key to `--prune`. So the folder is read whole before anything is written, and any
doubt is an error.
"""

import os
import re
import stat
import subprocess
from collections.abc import Iterable, Iterator
from pathlib import Path

from gossip_grpc.cli import show
from gossip_grpc.cli.values import count_bytes, decode_if_text
from gossip_grpc.client import Item
from gossip_grpc.common.paths import exists, is_file
from gossip_grpc.core.model.limits import Limits
from gossip_grpc.errors import ConfigError, LocalError

MAX_FOLDER_BYTES = 256 << 20
"""The size of a folder, which is held in memory. Each name counts too, because links can multiply a small tree."""

_NAME_BYTES = 1_000

_SKIPPED = re.compile(r"(?is)\..*|.*(~|\.(bak|orig|rej|swp))|#.*#|thumbs\.db|desktop\.ini")
"""Hidden files, and what editors, merges and file managers leave behind."""

_EXPECTED = re.compile(r"(?i)\.(git.*|hg|svn|ds_store|\..*)|thumbs\.db|desktop\.ini")
"""The skipped names that nobody takes for data, and that therefore get no warning."""

_MOUNT_LINK = "..data"
"""In a volume of a ConfigMap or a Secret, the link to the current files. Kubernetes replaces it for an update."""

_KEEP_FILES = frozenset({".gitkeep", ".keep"})
"""Git has no empty folders, so these mark one that is meant to be empty."""


class Folder:
    """The files of a folder. A key is the prefix and the file's path, with / on every system.

    Attributes:
        items: the entries, in the order of their paths.

    Raises:
        ConfigError: the folder has no file, or one that cannot be loaded.
    """

    def __init__(self, path: Path, prefix: str, limits: Limits) -> None:
        self.items: list[Item] = []
        self._limits = limits
        self._prefix = prefix
        self._skipped: set[str] = set()
        self._empty: dict[str, Path] = {}  # by their prefixes
        self._checkouts: dict[str, Path] = {}  # the folders in which Git may have left out files
        self._size = 0
        self._links: dict[Path, Path] = {}  # those that a deployment may switch while the files are read
        try:
            self._root = self._links[path] = path.resolve(strict=True)
            self._read_folder(self._root, prefix, ())
            for link, target in self._links.items():
                if link.resolve(strict=True) != target:
                    raise ConfigError(f"{link} was replaced while it was read; run the command again")
        except OSError as error:
            raise ConfigError(f"{error.filename or path}: {(error.strerror or str(error)).lower()}") from None
        if not self.items:
            raise ConfigError(f"{path} has no file to load, so nothing was written or deleted")

    @property
    def warnings(self) -> list[str]:
        keys = sorted(key for key in self._skipped if not _EXPECTED.fullmatch(self._name_of(key)))
        if not keys:
            return []
        files = show.format_count(len(keys), "hidden or backup file")
        return [f"skipped {files}, such as {keys[0].removeprefix(self._prefix)!r}"]

    def is_skipped(self, key: str) -> bool:
        """Return whether a key would come from a file that exists but was skipped. Such a key is not pruned."""
        return any(key[: end.start()] in self._skipped for end in re.finditer(r"/|\Z", key))

    def check_gone(self, keys: Iterable[str]) -> None:
        """Raise ConfigError unless the files of these keys are certainly gone, and not only missing from this copy."""
        if not (keys := sorted(keys)):
            return
        for prefix, folder in self._empty.items():
            if key := next((key for key in keys if key.startswith(prefix)), None):
                raise ConfigError(
                    f"{folder} has no files, like a submodule that was not fetched or a volume that is not mounted, so "
                    f"nothing was written or deleted. To delete keys such as {key!r}, remove that folder"
                )
        for prefix, folder in self._checkouts.items():
            left_out = tuple(f"{prefix}{name}/" for name in _list_left_out(folder))
            if key := next((key for key in keys if f"{key}/".startswith(left_out)), None):
                raise ConfigError(
                    f"a sparse checkout has left out the file of {key!r}, so nothing was written or deleted. Check out "
                    f"all of {folder}"
                )

    def _name_of(self, key: str) -> str:
        return key.removeprefix(self._prefix).rpartition("/")[2]

    def _read_folder(self, folder: Path, prefix: str, parents: tuple[Path, ...]) -> None:
        paths, count = self._list_paths(folder), len(self.items)
        if ".git" in paths or (not parents and any(exists(above / ".git") for above in folder.parents)):
            self._checkouts[prefix] = folder
        for _, path in sorted(paths.items()):
            key = prefix + path.name
            self._count_bytes(_NAME_BYTES)
            if _SKIPPED.fullmatch(path.name):
                self._skipped.add(key)
                continue
            try:
                count_bytes(key)
                self._limits.check_key(key, "its key")
                self._read_path(path, key, (*parents, folder))
            except UnicodeEncodeError:
                raise ConfigError(f"{os.fsencode(path)!r}: the name is not UTF-8; rename it") from None
            except LocalError as error:
                raise ConfigError(f"{path}: {error}") from None
        if len(self.items) == count and not _KEEP_FILES & paths.keys():
            self._empty[prefix] = folder

    def _list_paths(self, folder: Path) -> dict[str, Path]:
        """Return a folder's entries by name. In a volume of Kubernetes, further volumes lie beside its own files."""
        paths = {path.name: path for path in folder.iterdir()}
        if not (link := folder / _MOUNT_LINK).is_symlink():
            return paths
        current = self._links[link] = self._follow(link)
        # The links to the current files are updated only after the files.
        others = {
            name: path
            for name, path in paths.items()
            if not (path.is_symlink() and path.readlink() == Path(_MOUNT_LINK, name))
        }
        return {path.name: path for path in current.iterdir()} | others

    def _read_path(self, path: Path, key: str, parents: tuple[Path, ...]) -> None:
        target = self._follow(path) if path.is_symlink() or path.is_junction() else path
        mode = target.stat().st_mode
        if target in parents:
            raise ConfigError(f"{path} is a link to a folder that contains it; remove the link")
        if stat.S_ISDIR(mode):
            self._read_folder(target, f"{key}/", parents)
            return
        if not stat.S_ISREG(mode):  # a pipe would block
            raise ConfigError(f"{path} is not a regular file; move it out of the folder")
        with target.open("rb") as file:
            content = file.read(self._limits.max_value_bytes + 1)
        if len(content) > self._limits.max_value_bytes:
            raise ConfigError(f"{path} exceeds max_value_bytes ({self._limits.max_value_bytes:,})")
        self._count_bytes(len(content))
        self.items.append(Item(key, decode_if_text(content)))

    def _follow(self, link: Path) -> Path:
        """Resolve a link. A pull request must not publish other files of the machine, or a token in .git/config."""
        try:
            target = link.resolve(strict=True)
        except OSError:
            raise ConfigError(f"{link} is a broken link; repair or remove it") from None
        if not target.is_relative_to(self._root) or any(
            name.startswith(".") and not name.startswith("..") for name in target.relative_to(self._root).parts
        ):
            raise ConfigError(
                f"{link} is a link to {target}, which is hidden or outside the folder. If that is intended, load a "
                "copy from `cp -RL`"
            )
        return target

    def _count_bytes(self, size: int) -> None:
        self._size += size
        if self._size > MAX_FOLDER_BYTES:
            raise ConfigError(f"{self._root} is larger than {MAX_FOLDER_BYTES >> 20} MiB; load its folders one by one")


def _list_left_out(folder: Path) -> Iterator[str]:
    """Yield the paths below a folder of a Git checkout that are committed, but that a sparse checkout omits."""
    top = next(above for above in (folder, *folder.parents) if exists(above / ".git"))
    try:
        if is_file(data := top / ".git"):  # of a submodule or a further worktree
            data = top / data.read_text("utf-8", "surrogateescape").removeprefix("gitdir:").strip()
        if not exists(data / "info" / "sparse-checkout"):
            return
        command = "git", "-c", "core.fsmonitor=", "ls-files", "-t", "-z"
        listed = subprocess.run(command, cwd=folder, capture_output=True, check=True, timeout=60).stdout
    except OSError, subprocess.SubprocessError:
        raise ConfigError(f"{top} may be a sparse checkout, and `git ls-files` fails there; nothing was done") from None
    yield from (os.fsdecode(line[2:]) for line in listed.split(b"\0") if line.startswith(b"S "))
