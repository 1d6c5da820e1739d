"""The sockets of the HTTP and DNS ports: [::] stands for all addresses, whatever the kernel has."""

import socket

import pytest

from gossip_grpc.process.runtime.sockets import listening_socket


def reached_by_ipv4() -> bool:
    with listening_socket("::", 0, socket.SOCK_STREAM) as server:
        server.listen()
        with socket.create_connection(("127.0.0.1", server.getsockname()[1])):
            return True


def test_the_ipv6_wildcard_includes_ipv4() -> None:
    assert reached_by_ipv4()


@pytest.mark.real
def test_without_ipv6_the_wildcard_falls_back_to_ipv4(monkeypatch: pytest.MonkeyPatch) -> None:
    class Socket(socket.socket):
        def __init__(self, family: int = -1, kind: int = -1, protocol: int = -1, fileno: int | None = None) -> None:
            if family == socket.AF_INET6:
                raise OSError("Address family not supported by protocol")
            super().__init__(family, kind, protocol, fileno)

    monkeypatch.setattr(socket, "socket", Socket)
    assert reached_by_ipv4()
    with pytest.raises(OSError, match="not supported"):
        listening_socket("::1", 0, socket.SOCK_STREAM)
