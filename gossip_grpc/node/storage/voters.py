"""Keeps the cluster's voters in an optional row of the table `meta`."""

import json
import sqlite3

from gossip_grpc.core.model.records import Origin
from gossip_grpc.core.model.voters import Voters, VoterSet
from gossip_grpc.node.storage.schema import Head, write_meta


def write_voters(connection: sqlite3.Connection, voters: Voters) -> None:
    write_meta(connection, "voters", json.dumps(voters))


def read_voters(connection: sqlite3.Connection, head: Head) -> Voters:
    """Return the stored voters; none if they come from a backup, or are older than the last commit."""
    row = connection.execute("SELECT value FROM meta WHERE name = 'voters'").fetchone()
    if row is None or head.restored or not 0 < head.running_milliseconds == head.voters_milliseconds:
        return ()
    return tuple(VoterSet(ballot, tuple(Origin(*one) for one in origins)) for ballot, origins in json.loads(row[0]))
