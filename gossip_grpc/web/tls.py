"""TLS for the HTTP port, without IO.

The port also serves plain HTTP, for health probes, so a connection's first bytes must be read before TLS can start.
asyncio's own TLS cannot take over from there.
"""

from __future__ import annotations

import contextlib
import secrets
import ssl
import tempfile
from pathlib import Path

from cryptography.hazmat.primitives import serialization

from gossip_grpc.errors import ConfigError
from gossip_grpc.security.sources import Credentials, ReloadingCredentials

_RECORD_BYTES = 16_384


class TlsSessions:
    """Starts the TLS sessions of one port, each with the node's current certificate.

    Raises:
        ConfigError: the certificate cannot be loaded.
    """

    def __init__(self, watched: ReloadingCredentials) -> None:
        self._watched = watched
        self._loaded = watched.current
        try:
            self._context = _create_context(self._loaded)
        except OSError as error:
            raise ConfigError(f"http_tls: cannot load the certificate through a temporary file: {error}") from None

    def start_session(self) -> TlsSession:
        if (current := self._watched.current) is not self._loaded:
            with contextlib.suppress(OSError):  # as on a full disk; the next connection tries again
                self._context, self._loaded = _create_context(current), current
        return TlsSession(self._context)


class TlsSession:
    """The server's side of one connection. After each call, send the result of `take_output` to the client.

    Attributes:
        is_closed_by_client: whether the client has announced the end of its data.
    """

    def __init__(self, context: ssl.SSLContext) -> None:
        self._input, self._output = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._input, self._output, server_side=True)
        self.is_closed_by_client = False

    @property
    def is_established(self) -> bool:
        return self._tls.version() is not None

    def decrypt(self, received: bytes) -> bytes:
        """Advance the handshake, and return the client's data so far. Raises ssl.SSLError for invalid input."""
        self._input.write(received)
        pieces = []
        with contextlib.suppress(ssl.SSLWantReadError):
            while piece := self._tls.read(_RECORD_BYTES):
                pieces.append(piece)
            self.is_closed_by_client = True
        return b"".join(pieces)

    def encrypt(self, data: bytes) -> None:
        self._tls.write(data)

    def close(self) -> None:
        """Announce the end of the server's data, without waiting for the client to do the same."""
        with contextlib.suppress(ssl.SSLError):
            self._tls.unwrap()

    def take_output(self) -> bytes:
        return self._output.read()


def _create_context(credentials: Credentials) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.options |= ssl.OP_NO_RENEGOTIATION
    context.set_alpn_protocols(["http/1.1"])
    # The ssl module reads keys only from files. This one is useless without a password that is never stored.
    password = secrets.token_hex().encode()
    key = serialization.load_pem_private_key(credentials.key, password=None).private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.BestAvailableEncryption(password)
    )
    with tempfile.TemporaryDirectory() as directory:
        (file := Path(directory, "node.pem")).write_bytes(credentials.certificate + key)
        context.load_cert_chain(file, password=password)
    return context
