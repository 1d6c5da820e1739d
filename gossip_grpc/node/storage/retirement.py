"""The marker that `leave --wait` leaves in a data directory, so that a supervisor cannot bring a retired node back."""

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


def reject_retired(data_dir: str) -> None:
    """Raise ConfigError if a directory belongs to a retired node. Read-only."""
    if os.path.isfile(Path(data_dir, RETIRED_MARKER)):  # noqa: PTH113  opening the directory reports any error
        raise ConfigError(
            "this node was retired with `gossip-grpc leave --wait`, and its data directory cannot start again; remove "
            f"the node from its supervisor, or delete {data_dir} to start it as a new node"
        )
