"""Keeps which writes other nodes have confirmed, in an optional row of the table `meta`.

Without the row, a node that restarts offline would report all its writes as unconfirmed. An outdated row only makes the
node report too many.
"""

import json
import sqlite3
from collections.abc import Mapping

from gossip_grpc.core.model.records import Origin
from gossip_grpc.node.storage.schema import write_meta


def encode_confirmations(by_node: Mapping[Origin, int], by_site: Mapping[Origin, int]) -> str:
    """Encode the highest sequence of each origin that another node, and that another site, has confirmed."""
    return json.dumps([sorted(by_node.items()), sorted(by_site.items())], separators=(",", ":"))


def decode_confirmations(text: str) -> tuple[dict[Origin, int], dict[Origin, int]]:
    """The inverse of `encode_confirmations`. Text that is empty or damaged confirms nothing."""
    try:
        by_node, by_site = ({Origin(*origin): int(last) for origin, last in part} for part in json.loads(text))
    except ValueError, TypeError:
        return {}, {}
    return by_node, by_site


def write_confirmations(connection: sqlite3.Connection, text: str) -> None:
    write_meta(connection, "confirmations", text)


def read_confirmations(connection: sqlite3.Connection) -> str:
    row = connection.execute("SELECT value FROM meta WHERE name = 'confirmations'").fetchone()
    return "" if row is None else str(row[0])
