"""The marker that `leave --wait` leaves in a data directory, so that a supervisor cannot bring a retired node back."""

from __future__ import annotations

import os
from pathlib import Path

from gossip_grpc.errors import ConfigError
from gossip_grpc.process.runtime.logs import get_logger

RETIRED_MARKER = "retired"


def mark_retired(data_dir: str, node_id: str) -> None:
    """Record that other nodes have all of this node's data. A failing disk must not keep a node from retiring."""
    try:
        Path(data_dir, RETIRED_MARKER).touch()
    except OSError as error:
        get_logger(node_id=node_id).warning("cannot mark this node as retired; do not start it again", error=str(error))


def check_retirement(data_dir: str, node_id: str, *, stays_retired: bool) -> None:
    """Refuse to start a retired node, or else end its retirement.

    Raises:
        ConfigError: the node is retired, and is to stay so.
    """
    if stays_retired:
        reject_retired(data_dir)
        return
    try:
        Path(data_dir, RETIRED_MARKER).unlink()
    except OSError:
        return  # there is no marker, or opening the directory reports the cause
    get_logger(node_id=node_id).warning("a retired node is rejoining; retire it again before you delete its disk")


def reject_retired(data_dir: str) -> None:
    """Raise ConfigError if a directory belongs to a retired node. Read-only."""
    if os.path.isfile(marker := Path(data_dir, RETIRED_MARKER)):  # noqa: PTH113  Path raises without a permission
        raise ConfigError(
            f"this node was retired with `gossip-grpc leave --wait`, and does not start if stay_retired is on; remove "
            f"the node from its supervisor, or delete {marker} to let it rejoin"
        )
