"""The clients of a node."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class ClientInfo:
    """One client of a node: all connections from one host that have the same name, library and credential.

    Attributes:
        name: the name that the client sends; empty if it sends none. This is untrusted text.
        address: the address of its newest connection, or the IP address that a proxy gives for it.
        library: its library and version, or its user agent. Untrusted like `name`.
        credential: its name in the access file or in its certificate, `cluster key` or `invalid token`; or empty.
        key_id: the id of the cluster key that it uses, as `gossip-grpc key list` prints it; or empty.
        key_position: the position of that key in the node's key file, from 1; 0 if the file does not have it.
        connections: its connections with an open or a recent call.
        streams: its open response streams, such as watches and registrations.
        calls_per_second: over the last 5 to 15 seconds.
        time_share: the share of that time which the node spent in handlers for its calls, from 0 to 1.
        calls: its calls since it was first listed.
        rejections: its calls that were rejected because of a credential, a permission or a limit.
        age_seconds: for how long it has been listed.
        idle_seconds: the time since it last began or finished a call.
    """

    name: str
    address: str
    library: str
    credential: str
    key_id: str
    key_position: int
    connections: int
    streams: int
    calls_per_second: float
    time_share: float
    calls: int
    rejections: int
    age_seconds: float
    idle_seconds: float


@dataclass(frozen=True, slots=True)
class ClientList:
    """The clients of one node.

    Attributes:
        node_id: the node.
        clients: its clients, the busiest first.
        omitted: the number of further clients, which are less busy.
    """

    node_id: str
    clients: tuple[ClientInfo, ...]
    omitted: int
