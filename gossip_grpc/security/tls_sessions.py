"""The server's side of TLS without IO, for the HTTP port and the nghttp2 engine.

asyncio's own TLS fits neither. The HTTP port also serves plain HTTP, so it must read a connection's first bytes before
TLS starts, and the engine runs its handshakes in a thread.
"""

from __future__ import annotations

import contextlib
import hashlib
import secrets
import ssl
import sys
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from weakref import WeakKeyDictionary

from cryptography.hazmat.primitives import serialization

from gossip_grpc.errors import ConfigError
from gossip_grpc.platforms.files import create_temporary_directory
from gossip_grpc.security.client_certificates import Certificate, is_accepted_by_grpcio
from gossip_grpc.security.sources import Credentials, ReloadingCredentials

_RECORD_BYTES = 16_384

_GRPC_CIPHERS = "ECDHE+AESGCM:ECDHE+CHACHA20:@SECLEVEL=0"
"""The ciphers that HTTP/2 allows with TLS 1.2.

Any higher security level rejects SHA-1 signatures, which grpcio accepts. `is_accepted_by_grpcio` takes its place.
"""

MAX_RESUMABLE_CLIENTS = 20_480
"""The size of OpenSSL's session cache for TLS 1.2, which Python cannot turn off."""

_chain_expiries: WeakKeyDictionary[ssl.SSLContext, dict[bytes, datetime]] = WeakKeyDictionary()
"""When each accepted chain expires, by the hash of the client's certificate. A resumed session has no chain."""


class TlsSessions:
    """Starts the TLS sessions of one port, each with the node's current certificate.

    A reload of the files fails if this port cannot use them.

    Args:
        is_grpc: whether the port serves gRPC instead of HTTP/1.1.
        mutual: whether clients need a certificate.

    Raises:
        ConfigError: the certificate cannot be loaded.
    """

    def __init__(self, watched: ReloadingCredentials, *, is_grpc: bool = False, mutual: bool = False) -> None:
        self._watched, self._is_grpc, self._is_mutual = watched, is_grpc, mutual
        self._contexts: list[tuple[Credentials, ssl.SSLContext]] = []
        self._prepare_context(watched.current)
        watched.checks.append(self._prepare_context)

    def _prepare_context(self, credentials: Credentials) -> None:
        """The current context stays too, because another listener may yet reject the new files."""
        try:
            context = (
                _create_grpc_context(credentials, mutual=self._is_mutual)
                if self._is_grpc
                else _create_context("http/1.1")
            )
            _load_certificate(context, credentials)
        except OSError as error:
            setting = "client_engine" if self._is_grpc else "http_tls"
            raise ConfigError(f"{setting}: cannot load the certificate: {error}") from None
        current = [pair for pair in self._contexts if pair[0] is self._watched.current]
        self._contexts = [*current, (credentials, context)]

    def start_session(self) -> TlsSession:
        current = self._watched.current
        return TlsSession(next(context for credentials, context in self._contexts if credentials is current))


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

    def identify_grpc_client(self) -> dict[str, list[bytes]] | None:
        """Return the client's certificate and names under the keys of gRPC's auth context, or None to reject it."""
        if self._tls.selected_alpn_protocol() is None:
            return None
        if not (encoded := self._tls.getpeercert(binary_form=True)):
            return {}
        try:
            if not self._admit_certificate(leaf := Certificate(encoded), hashlib.sha256(encoded).digest()):
                return None
        except ValueError:
            return None
        return {
            "peer_dns": leaf.dns_names,
            "peer_uri": leaf.uris,
            "x509_common_name": leaf.common_names[:1] or [b""],
            "x509_pem_cert": [ssl.DER_cert_to_PEM_cert(encoded).encode()],
        }

    def _admit_certificate(self, leaf: Certificate, fingerprint: bytes) -> bool:
        expiries = _chain_expiries.setdefault(self._tls.context, {})
        if self._tls.session_reused:
            return fingerprint in expiries and datetime.now(UTC) <= expiries[fingerprint]
        chain, is_tls12 = [leaf, *map(Certificate, _list_issuers(self._tls))], self._tls.version() == "TLSv1.2"
        if not is_accepted_by_grpcio(chain, is_tls12=is_tls12):
            return False
        if is_tls12:
            expiries.pop(fingerprint, None)
            expiries[fingerprint] = min(each.read_expiry() for each in chain)
            if len(expiries) > MAX_RESUMABLE_CLIENTS:
                del expiries[next(iter(expiries))]
        return True

    def decrypt(self, received: bytes) -> bytes:
        """Advance the handshake, and return the client's data so far. Raises ssl.SSLError for invalid input."""
        self._input.write(received)
        pieces = []
        try:
            while self._input.pending and not self.is_closed_by_client:  # each read takes a whole record
                pieces.append(piece := self._tls.read(_RECORD_BYTES))
                self.is_closed_by_client = not piece
        except ssl.SSLWantReadError:
            pass
        return b"".join(pieces)

    def encrypt(self, data: bytes) -> None:
        self._tls.write(data)

    def close(self) -> None:
        """Announce the end of the server's data, without waiting for the client to do the same."""
        with contextlib.suppress(ssl.SSLError):
            self._tls.unwrap()

    def take_output(self) -> bytes:
        return self._output.read()


def _list_issuers(tls: Any) -> list[bytes]:
    if sys.version_info >= (3, 13):
        return list(tls.get_verified_chain()[1:])
    chain = tls._sslobj.get_verified_chain()  # noqa: SLF001  Python 3.13 has made this method public
    return [ssl.PEM_cert_to_DER_cert(each.public_bytes()) for each in chain[1:]]


def _create_context(protocol: str) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.options |= ssl.OP_NO_RENEGOTIATION
    context.set_alpn_protocols([protocol])
    return context


def _create_grpc_context(credentials: Credentials, *, mutual: bool) -> ssl.SSLContext:
    context = _create_context("h2")
    context.num_tickets = 0  # gRPC clients rarely resume a session, which would skip the check of their certificate
    context.options |= ssl.OP_NO_TICKET
    context.set_ciphers(_GRPC_CIPHERS)
    if mutual:
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # as in grpcio, a trusted CA need not be a root
        context.verify_mode = ssl.CERT_REQUIRED
        context.load_verify_locations(cadata=credentials.authorities.decode("ascii", "ignore"))
    return context


def _load_certificate(context: ssl.SSLContext, credentials: Credentials) -> None:
    # The ssl module reads keys only from files. This one is useless without a password that is never stored.
    password = secrets.token_hex().encode()
    key = serialization.load_pem_private_key(credentials.key, password=None).private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.BestAvailableEncryption(password)
    )
    with create_temporary_directory() as directory:
        (file := Path(directory, "node.pem")).write_bytes(credentials.certificate + b"\n" + key)
        context.load_cert_chain(file, password=password)
