"""Carries a connection of gRPC through a TCP proxy that a test runs.

The messages stay in memory. The channel sends a token, by which the server finds that channel, and afterwards one byte
stands for each message. So a proxy that delays, drops or closes has the usual effects. One that speaks HTTP/2 does not.
"""

from contextlib import suppress

from tests.virtual.network import network
from tests.virtual.scheduler import scheduler
from tests.virtual.sockets import TcpSocket

TOKEN_BYTES = 24
"""As long as the preface of HTTP/2, so that a server which waits for that preface reveals itself."""

MARK = b"."


class Tunnel:
    """A socket to or from the proxy. Its two callbacks run between turns."""

    def __init__(self, sock, on_data, on_close):
        self.on_data, self.on_close, self._socket, self._unsent = on_data, on_close, sock, b""
        sock.setblocking(False)
        scheduler.pollers.append(self)

    def send(self, data=MARK):
        self._unsent += data
        with suppress(OSError):  # `poll` tries again, or notices the end
            self._unsent = self._unsent[self._socket.send(self._unsent) :]

    def poll(self):
        if self._unsent:
            self.send(b"")
        try:
            while data := self._socket.recv(4096):
                self.on_data(data)
        except BlockingIOError:
            return
        except OSError:
            pass
        self.close()
        self.on_close()

    def close(self):
        self._socket.close()
        if self in scheduler.pollers:
            scheduler.pollers.remove(self)


def dial_proxy(address, deadline, on_connect, on_failure):
    """Call `on_connect` with the server and both tunnels after the handshake, or `on_failure` with the cause."""
    token, accepted = b"%*d" % (TOKEN_BYTES, network.allocate_port()), []
    handshakes = network.handshakes

    def fail(cause):
        if handshakes.pop(token, None) is not None:
            tunnel.close()
            on_failure(cause)

    def on_data(data):
        if data == MARK and accepted:
            del handshakes[token]
            on_connect(*accepted, tunnel)
        else:
            scheduler.unsupported.append("the bytes of HTTP/2")
            fail("Socket closed")

    (sock := TcpSocket()).connect_ex(address)
    tunnel, handshakes[token] = Tunnel(sock, on_data, lambda: fail("Socket closed")), accepted
    tunnel.send(token)
    scheduler.call_at(deadline, fail, "connection attempt timed out before receiving SETTINGS frame")


def accept_proxy(server, sock):
    """Complete the handshake of a plain socket that has connected to a server."""

    def on_data(token):
        if not token.strip().isdigit():
            scheduler.unsupported.append("the bytes of HTTP/2")
        if token in network.handshakes and server.is_listening:
            network.handshakes[token] += server, tunnel
            tunnel.send()
        else:
            tunnel.close()

    tunnel = Tunnel(sock, on_data, lambda: None)
