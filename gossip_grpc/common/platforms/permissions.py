"""File ownership and permissions.

Windows has no mode bits. Its files inherit the ACL of their directory, which is private below the user's profile.
"""

import errno
import os
import stat
import sys
from contextlib import suppress
from pathlib import Path

from gossip_grpc.common import paths

_ACL = "system.posix_acl_access"


def user_temporary_directory() -> Path:
    """Return the path of this user's gossip-grpc directory in the temporary directory. It may not exist yet."""
    import tempfile  # a short command does not need it

    if sys.platform == "win32":
        return Path(tempfile.gettempdir(), f"gossip-grpc-{os.getlogin()}")
    return Path(tempfile.gettempdir(), f"gossip-grpc-{os.getuid()}")


def is_private_directory(path: Path) -> bool:
    """Whether a path is a directory, and not a link, to which only this user can write. Windows ACLs are not read."""
    found = path.lstat()
    if sys.platform == "win32":
        return stat.S_ISDIR(found.st_mode) and not found.st_file_attributes & stat.FILE_ATTRIBUTE_REPARSE_POINT
    return stat.S_ISDIR(found.st_mode) and found.st_uid == os.getuid() and not found.st_mode & 0o022


def is_own_directory(path: Path) -> bool:
    """Whether a path is a directory, and not a link, that belongs to this user. Windows owners are not read."""
    found = path.lstat()
    return stat.S_ISDIR(found.st_mode) and (sys.platform == "win32" or found.st_uid == os.geteuid())


def find_user_variant(path: Path) -> Path:
    """Return the path of a private directory, with this user's ID appended if another user has taken the name."""
    if sys.platform == "win32":
        return path
    user = os.geteuid()
    variant = path.with_name(f"{path.name}-{user}")
    if paths.exists(variant) and is_own_directory(variant):
        return variant
    if not paths.exists(path) or path.stat().st_uid == user:
        return path
    # Some volumes report one owner for all files. Root has access anyway, but its files would lock the owner out.
    return path if user != 0 and os.access(path, os.R_OK | os.W_OK | os.X_OK) else variant


def create_directories(path: Path, mode: int = 0o700) -> None:
    """Create a directory and its parents. If root does so, each user who could have created them can use them."""
    if paths.is_dir(path):
        return
    if sys.platform == "win32" or os.geteuid() != 0:
        path.mkdir(mode, parents=True, exist_ok=True)
        return
    create_directories(path.parent, 0o777)
    parent = path.parent.stat()
    try:
        path.mkdir(mode)
    except FileExistsError:
        return
    if parent.st_uid != 0 or parent.st_mode & 0o022:
        descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
        with suppress(OSError):  # a container's root may lack the capability
            os.fchmod(descriptor, stat.S_IMODE(parent.st_mode))
            os.fchown(descriptor, parent.st_uid, parent.st_gid)
        os.close(descriptor)


def give_to_directory_owner(path: Path) -> None:
    """If root has created a file in another user's directory, let that user own it."""
    if sys.platform != "win32" and os.geteuid() == 0 and (parent := path.parent.stat()).st_uid != 0:
        with suppress(OSError):  # a container's root may lack the capability
            os.lchown(path, parent.st_uid, parent.st_gid)


def permission_bits(path: str | Path) -> int:
    """Return a file's mode. On Windows it has only the owner's bits, because Python makes up the others."""
    mode = stat.S_IMODE(Path(path).stat().st_mode)
    return mode & 0o700 if sys.platform == "win32" else mode


def restrict_to_owner(descriptor: int) -> None:
    """Set the mode of an open file to 600."""
    if sys.platform != "win32":
        os.fchmod(descriptor, 0o600)


def copy_permissions(old: Path, new: int) -> None:
    """Copy a file's mode to an open file, its owner and group where permitted, and on Linux its ACL and attributes."""
    if sys.platform == "win32":
        return
    status = old.stat()
    with suppress(PermissionError):
        os.chown(new, -1, status.st_gid)  # separately, because any member of the group may do this
    _copy_attributes(old, new)
    os.chmod(new, status.st_mode & 0o7777)
    with suppress(PermissionError):
        os.chown(new, status.st_uid, -1)


def _copy_attributes(old: Path, new: int) -> None:
    if sys.platform != "linux":
        return
    names: list[str] = []
    with suppress(OSError):  # not all file systems have attributes
        names = os.listxattr(old)
    for name in set(names) - {_ACL, "security.ima", "security.evm"}:  # these two are signatures of the old content
        with suppress(OSError):
            os.setxattr(new, name, os.getxattr(old, name))
    try:
        if _ACL in names:
            os.setxattr(new, _ACL, os.getxattr(old, _ACL))
        else:
            os.removexattr(new, _ACL)  # inherited from the directory
    except OSError as error:
        if _ACL in names and error.errno != errno.ENOTSUP:  # ENOTSUP: the old file is a bind mount and keeps its ACL
            raise  # without the ACL, the mode would grant the group permissions meant for others
