"""The server's side of TLS without IO, for the HTTP port and the nghttp2 engine.

asyncio's own TLS fits neither. The HTTP port also serves plain HTTP, so it must read a connection's first bytes before
TLS starts, and the engine runs its handshakes in a thread.
"""

import contextlib
import hashlib
import secrets
import ssl
from datetime import UTC, datetime
from weakref import WeakKeyDictionary

from cryptography import x509
from cryptography.hazmat.primitives import serialization

from gossip_grpc.common.platforms.files import create_temporary_file
from gossip_grpc.errors import ConfigError
from gossip_grpc.process.security.client_certificates import (
    UNREADABLE,
    evades_name_constraints,
    list_alternative_names,
    list_common_names,
)
from gossip_grpc.process.security.sources import Credentials, ReloadingCredentials

_RECORD_BYTES = 16_384
"""The most data that passes a `MemoryBIO` at once, because its buffer never shrinks."""

_GRPC_CIPHERS = "ECDHE+AESGCM:ECDHE+CHACHA20:@SECLEVEL=1"
"""The ciphers that HTTP/2 allows with TLS 1.2. The level admits RSA keys of 1,024 bits as grpcio does, but not MD5."""

_VERIFY_POLICIES = 0x80
"""OpenSSL's X509_V_FLAG_POLICY_CHECK. Python cannot name acceptable policies, so a chain that requires one fails."""

MAX_RESUMABLE_CLIENTS = 20_480
"""The size of OpenSSL's session cache for TLS 1.2, which Python cannot turn off."""

_accepted_chains: WeakKeyDictionary[ssl.SSLContext, dict[bytes, tuple[datetime, bytes]]] = WeakKeyDictionary()
"""The expiry and the issuers of each accepted chain, by the hash of its leaf. A resumed session has no chain."""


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
            setting = "client_engine" if self._is_grpc else "http_listen"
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
        self._records: list[bytes] = []
        self.is_closed_by_client = False

    @property
    def is_established(self) -> bool:
        return self._tls.version() is not None

    def identify_grpc_client(self) -> dict[str, list[bytes]]:
        """Return the client's certificate and names under the keys of gRPC's auth context.

        Raises:
            ValueError: the client must be rejected, for this reason.
        """
        if self._tls.selected_alpn_protocol() is None:
            raise ValueError("the client does not offer HTTP/2 (ALPN h2)")
        if not (encoded := self._tls.getpeercert(binary_form=True)):
            return {}
        try:
            leaf = x509.load_der_x509_certificate(encoded)
            (dns_names, uris), common_names = list_alternative_names(leaf), list_common_names(leaf)
            issuers = self._admit_certificate(leaf, hashlib.sha256(encoded).digest())
        except (*UNREADABLE, x509.InvalidVersion) as error:
            raise ValueError(f"the client's certificate is not accepted: {error}") from None
        return {
            "peer_dns": [name.encode() for name in dns_names],
            "peer_uri": [uri.encode() for uri in uris],
            "x509_common_name": [common_names[0].encode() if common_names else b""],
            "x509_pem_cert": [ssl.DER_cert_to_PEM_cert(encoded).encode()],
            "x509_pem_cert_chain": [issuers],
        }

    def _admit_certificate(self, leaf: x509.Certificate, fingerprint: bytes) -> bytes:
        """Return the certificate's issuers in PEM, or raise ValueError."""
        accepted = _accepted_chains.setdefault(self._tls.context, {})
        if self._tls.session_reused:
            if fingerprint not in accepted or datetime.now(UTC) > accepted[fingerprint][0]:
                raise ValueError("it has expired since its session began, or was never accepted")
            return accepted[fingerprint][1]
        encoded = self._tls.get_verified_chain()[1:]
        chain = [leaf, *map(x509.load_der_x509_certificate, encoded)]
        if evades_name_constraints(leaf, chain[1:]):
            raise ValueError("its CA has name constraints, so it needs a subject alternative name")
        issuers = "".join(map(ssl.DER_cert_to_PEM_cert, encoded)).encode()
        if self._tls.version() == "TLSv1.2":
            accepted.pop(fingerprint, None)
            accepted[fingerprint] = min(each.not_valid_after_utc for each in chain), issuers
            if len(accepted) > MAX_RESUMABLE_CLIENTS:
                del accepted[next(iter(accepted))]
        return issuers

    def decrypt(self, received: bytes) -> bytes:
        """Advance the handshake, and return the client's data so far. Raises ssl.SSLError for invalid input."""
        pieces = []
        for start in range(0, len(received), _RECORD_BYTES):
            self._input.write(received[start : start + _RECORD_BYTES])
            try:
                while self._input.pending and not self.is_closed_by_client:  # each read takes a whole record
                    pieces.append(piece := self._tls.read(_RECORD_BYTES))
                    self.is_closed_by_client = not piece
            except ssl.SSLWantReadError:
                pass
        return b"".join(pieces)

    def encrypt(self, data: bytes) -> None:
        for start in range(0, len(data), _RECORD_BYTES):
            self._tls.write(data[start : start + _RECORD_BYTES])
            self._records.append(self._output.read())

    def close(self) -> None:
        """Announce the end of the server's data, without waiting for the client to do the same."""
        with contextlib.suppress(ssl.SSLError):
            self._tls.unwrap()

    def take_output(self) -> bytes:
        records, self._records = self._records, []
        if self._output.pending:
            records.append(self._output.read())
        return b"".join(records)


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
        context.verify_flags |= _VERIFY_POLICIES
        context.verify_mode = ssl.CERT_REQUIRED
        context.load_verify_locations(cadata=credentials.authorities.decode("ascii", "ignore"))
    return context


def _load_certificate(context: ssl.SSLContext, credentials: Credentials) -> None:
    # The ssl module reads keys only from files. This one is useless without a password that is never stored.
    password = secrets.token_hex().encode()
    key = serialization.load_pem_private_key(credentials.key, password=None).private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.BestAvailableEncryption(password)
    )
    with create_temporary_file(credentials.certificate + b"\n" + key) as file:
        context.load_cert_chain(file, password=password)
