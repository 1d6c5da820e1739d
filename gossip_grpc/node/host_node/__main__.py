"""The child process that runs a host's node. limiter/host/node_process.py describes its input and output."""

import json
import logging
import os
import pickle
import signal
import sys
import threading
from contextlib import suppress

from gossip_grpc.client.limiter.host.node_process import FAILURE_LOGGER, SWEEP_LOGGER
from gossip_grpc.client.limiter.host.table import HitTable
from gossip_grpc.errors import ConfigError, GossipError
from gossip_grpc.node.host_node.node import HostNode

_STDIN, _STDOUT = 0, 1


class _HolderLog(logging.Handler):
    """Passes records to the holder, and drops them while the holder does not read."""

    def emit(self, record: logging.LogRecord) -> None:
        _send_record(record.name, record.levelno, self.format(record))


def _send_record(logger: str, level: int = logging.NOTSET, message: str = "") -> None:
    with suppress(OSError):
        os.write(_STDOUT, f"{json.dumps([logger, level, message])}\n".encode())


def _configure_log(level: int) -> None:
    log = logging.getLogger("gossip_grpc")
    log.setLevel(level)
    os.set_blocking(_STDOUT, False)
    log.addHandler(_HolderLog())


def main() -> int:
    """Run the node until more input arrives or the holder has ended, and return the exit code."""
    holder, stopping = os.getppid(), threading.Event()
    pipe = os.fdopen(_STDIN, "rb", buffering=0, closefd=False)
    config, directory, level = pickle.load(pipe)  # noqa: S301  from the parent
    _configure_log(level)
    hits = HitTable(lambda: directory, config.max_records)
    node = HostNode(
        config, directory, hits, lambda: stopping.is_set() or os.getppid() != holder, lambda: _send_record(SWEEP_LOGGER)
    )

    def wait_for_input() -> None:
        pipe.read(1)
        stopping.set()
        node.interrupt()

    # systemd signals all processes of a service at once, but the workers still have requests to finish.
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    # unsupervised: it only sets an event
    threading.Thread(target=wait_for_input, daemon=True).start()
    try:
        node.run()
    except (ConfigError, GossipError, OSError) as error:
        logging.getLogger(FAILURE_LOGGER).critical("%s", error)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
