"""Host probes against sockets on loopback."""

import socket

import pytest

from gossip_grpc.core.members.membership import Peer
from gossip_grpc.core.messages import HostProbe
from gossip_grpc.core.model.records import UnreachableReason
from gossip_grpc.node.peers.host_probes import probe_host


@pytest.mark.real
async def test_a_probe_tells_a_missing_process_from_a_stalled_one_and_from_silence() -> None:
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        probe = HostProbe(Peer(f"127.0.0.1:{listener.getsockname()[1]}", "b"), 0.3)
        assert await probe_host(probe) is UnreachableReason.REFUSED
        listener.listen(0)
        assert await probe_host(probe) is None
        assert await probe_host(probe) is UnreachableReason.NO_ANSWER, "Linux drops SYNs while the backlog is full"
