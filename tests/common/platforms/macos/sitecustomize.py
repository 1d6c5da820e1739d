"""Imitates macOS on Linux, in every Python that has this directory in PYTHONPATH.

The package sees `sys.platform == "darwin"`, and neither /proc nor the calls that macOS lacks. Tests and libraries still
see Linux, whose kernel runs them. So this finds wrong calls and branches, but no difference between the kernels.
"""

import errno
import fcntl
import os
import resource
import select
import signal
import socket
import sys
import time
from types import ModuleType

MISSING = {
    os: "getxattr setxattr listxattr removexattr fdatasync pipe2 posix_fadvise posix_fallocate sched_getaffinity "
    "pidfd_open memfd_create eventfd waitid getrandom O_TMPFILE O_PATH O_DIRECT O_NOATIME",
    signal: "sigwaitinfo sigtimedwait pidfd_send_signal SIGPWR SIGRTMIN",
    socket: "TCP_KEEPIDLE TCP_USER_TIMEOUT TCP_QUICKACK TCP_CORK SO_PEERCRED AF_NETLINK SOCK_NONBLOCK SOCK_CLOEXEC",
    select: "epoll",
    time: "CLOCK_BOOTTIME pthread_getcpuclockid",
    resource: "prlimit",
    fcntl: "F_SETPIPE_SZ F_SETLEASE",
    sys: "",
}
F_FULLFSYNC = 51
OPEN_MAX = 10_240


def control_file(descriptor, command, *arguments):
    return os.fsync(descriptor) if command == F_FULLFSYNC else fcntl.fcntl(descriptor, command, *arguments)


def set_limit(kind, limits):
    if kind == resource.RLIMIT_NOFILE and limits[0] > max(OPEN_MAX, resource.getrlimit(kind)[0]):
        raise ValueError("current limit exceeds maximum limit")
    resource.setrlimit(kind, limits)


DIFFERENT = {
    (sys, "platform"): "darwin",
    (fcntl, "F_FULLFSYNC"): F_FULLFSYNC,
    (fcntl, "fcntl"): control_file,
    (resource, "setrlimit"): set_limit,
    (socket, "TCP_KEEPALIVE"): socket.TCP_KEEPIDLE,
}
get_frame = sys._getframe  # noqa: SLF001  `inspect` would use the modules that are replaced here


def is_package(frame) -> bool:
    while frame and frame.f_globals.get("__name__", "").startswith(("pathlib", "glob")):
        frame = frame.f_back
    return frame is not None and frame.f_globals.get("__name__", "").startswith("gossip_grpc")


class MacModule(ModuleType):
    def __new__(cls, *arguments):
        # importlib creates each module with `type(sys)`, and lazy imports fail in one that overrides attribute access.
        return ModuleType(*arguments)

    def __getattribute__(self, name):
        if (self, name) in CHANGED and get_frame(1).f_globals.get("__name__", "").startswith("gossip_grpc"):
            if (self, name) not in DIFFERENT:
                raise AttributeError(f"macOS has no {self.__name__}.{name}")
            return DIFFERENT[self, name]
        return super().__getattribute__(name)


def hide_proc(event, arguments) -> None:
    if event in ("open", "os.listdir", "os.scandir"):
        path = str(arguments[0])
        if path.startswith(("/proc", "/sys/", "/dev/shm")) and is_package(get_frame(1)):  # noqa: S108  not used
            raise FileNotFoundError(errno.ENOENT, "macOS has no such file", path)


CHANGED = {*DIFFERENT, *((module, name) for module, names in MISSING.items() for name in names.split())}
for module in MISSING:
    module.__class__ = MacModule
sys.addaudithook(hide_proc)
