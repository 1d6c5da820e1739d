"""Builds gRPC's TLS credentials for listeners and channels, and checks the names in a caller's certificate."""

import re
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from importlib import import_module
from inspect import unwrap
from math import inf
from types import SimpleNamespace
from typing import Any

import grpc
import grpc.aio

from gossip_grpc.errors import LocalError, Reason, RemoteError
from gossip_grpc.process.security.sources import Credentials, ReloadingCredentials
lazy from gossip_grpc.process.security import chains

Options = Sequence[tuple[str, Any]]
"""gRPC channel options."""

_NO_HTTP_PROXY = ("grpc.enable_http_proxy", 0)
"""Ignores http_proxy, which is meant for web traffic. gRPC uses the first of two equal options, so an application can
still enable it.
"""

_DNS, _PEM, _CHAIN = "peer_dns", "x509_pem_cert", "x509_pem_cert_chain"
"""The keys of gRPC's auth context for the DNS names in a caller's certificate, the certificate, and its issuers."""

MAX_TICKET_AGE = 3600.0
"""The most seconds for which a client can resume a TLS session without showing its certificate."""

EXPIRY_GRACE_AGES = 2.2
"""Connection ages for which an expired certificate is still served.

A client that has renewed its certificate may resume its old session for one age, and use that connection for 1.1 more.
It would not reconnect after an error.
"""

RELOAD_PAUSE = 0.2
"""Seconds between a listener's last connection with its old certificate and the first with its new one.

gRPC frees the old TLS configuration even if another thread is about to start a handshake with it, and then crashes.
gRPC holds a lock while it fetches a certificate, so a pause there lets earlier threads finish, and stops later ones.
"""


def server_credentials(
    watched: ReloadingCredentials, *, mutual: bool = True, max_age: float = inf
) -> grpc.ServerCredentials:
    """Return listener credentials that use the current certificate for each new connection.

    Args:
        mutual: whether clients need a certificate.
        max_age: the seconds after which a connection takes no new calls.
    """
    served, fetched_at, made_at = watched.current, -inf, time.monotonic()
    ticket_age = min(max_age, MAX_TICKET_AGE) if mutual else inf

    def fetch() -> Any:  # runs in a gRPC thread, for each connection
        nonlocal served, fetched_at, made_at
        configuration = None
        # A new configuration has a new key for session tickets, so each client must show its certificate again.
        if watched.current is not served or time.monotonic() > made_at + ticket_age:
            time.sleep(max(fetched_at + RELOAD_PAUSE - time.monotonic(), 0.0))
            served, made_at = watched.current, time.monotonic()
            configuration = _server_configuration(served)
        fetched_at = time.monotonic()
        return configuration

    return grpc.dynamic_ssl_server_credentials(
        _server_configuration(served), fetch, require_client_authentication=mutual
    )


def _server_configuration(credentials: Credentials) -> Any:
    pair = credentials.key, credentials.certificate
    return grpc.ssl_server_certificate_configuration([pair], root_certificates=credentials.authorities)


def connect(
    address: str, options: Options, credentials: Credentials | grpc.ChannelCredentials | None, *, is_ours: bool = True
) -> grpc.Channel:
    """Create a blocking channel. It uses no TLS without credentials, or to a Unix socket, which permissions protect.

    OpenTelemetry and Sentry patch gRPC's channel factories. Their wrapped streams cannot be cancelled, and they would
    record every heartbeat. So the patched factories are used only for the application's own calls (`is_ours=False`).
    """
    plain = SimpleNamespace(insecure_channel=unwrap(grpc.insecure_channel), secure_channel=unwrap(grpc.secure_channel))
    channel: grpc.Channel = _make_channel(plain if is_ours else grpc, address, options, credentials)
    return channel


def connect_async(
    address: str, options: Options, credentials: Credentials | grpc.ChannelCredentials | None, *, is_ours: bool = True
) -> grpc.aio.Channel:
    """Create an asyncio channel, as `connect` does."""
    plain = find_unpatched_factories("grpc.aio._channel", "insecure_channel", "secure_channel")
    channel: grpc.aio.Channel = _make_channel(plain if is_ours else grpc.aio, address, options, credentials)
    return channel


def find_unpatched_factories(private_module: str, *names: str) -> Any:
    """Return the private module that has the unpatched factories of `grpc.aio`, or `grpc.aio` if they have moved."""
    try:
        module = import_module(private_module)
    except ImportError:
        return grpc.aio
    return module if all(hasattr(module, name) for name in names) else grpc.aio


def _make_channel(factories: Any, address: str, options: Options, credentials: Any) -> Any:
    """Create a channel with the factories in `factories`. Every channel of this package is created here."""
    options = (*options, _NO_HTTP_PROXY)
    if credentials is None or address.startswith("unix:"):
        return factories.insecure_channel(address, options=options)
    if isinstance(credentials, Credentials):
        if credentials.name:
            options = (*options, ("grpc.ssl_target_name_override", credentials.name))
        credentials = _channel_credentials(credentials)
    return factories.secure_channel(address, credentials, options=options)


def _channel_credentials(credentials: Credentials) -> grpc.ChannelCredentials:
    return grpc.ssl_channel_credentials(
        root_certificates=credentials.authorities or None,
        private_key=credentials.key or None,
        certificate_chain=credentials.certificate or None,
    )


def explain_tls_failure(details: str) -> str:
    """Explain a connection failure from gRPC's error details, if TLS caused it; otherwise return an empty string."""
    if "CERTIFICATE_VERIFY_FAILED" in details:
        cause = re.split(r"CERTIFICATE_VERIFY_FAILED:? ?", details)[-1].partition(":")[0]
        if "expired" in cause or "not yet valid" in cause:
            return f"its {cause}; check the clocks on both sides"
        return "its certificate is from an untrusted CA; check that both sides have the same cluster key"
    if "Hostname Verification" in details or "not valid for" in details:
        return "its certificate does not have the expected name, which is gossip-grpc with a cluster key"
    if "WRONG_VERSION_NUMBER" in details:
        return "it does not use TLS; give it the cluster key, or connect without the key"
    # grpcio closes a rejected connection silently. nghttp2 sends a TLS alert, which gRPC reports as corrupt data.
    if "failed to connect" in details and details.endswith(("Socket closed", "(TSI_DATA_CORRUPTED)")):
        return (
            "it closed the connection immediately; it may require the cluster key, or a certificate that is from a CA "
            "it trusts, valid by its clock, and allowed for client authentication (extended key usage)"
        )
    return ""


def read_chain(identity: Mapping[str, Iterable[bytes]]) -> tuple[bytes, ...]:
    """Return the certificate in an auth context, followed by its issuers; nothing if the caller has none."""
    return (*leaf, *identity.get(_CHAIN, ())) if (leaf := identity.get(_PEM)) else ()


class TrustCheck:
    """Rejects callers whose certificate has been withdrawn since their handshake, or should never have passed it.

    Args:
        watched: the listener's credentials; None without TLS.
        max_age: the seconds after which a connection takes no new calls; 0 to ignore the expiry of certificates.
    """

    def __init__(self, watched: ReloadingCredentials | None, max_age: float = 0.0) -> None:
        self._watched = watched
        self._grace = EXPIRY_GRACE_AGES * max_age or inf
        self._first = watched.current.authorities if watched else b""

    @property
    def has_new_authorities(self) -> bool:
        """Whether a CA file has changed, so that a rejected caller may have another certificate by now."""
        current = self._watched.current if self._watched else None
        return current is not None and not current.tokens and current.authorities != self._first

    def check(self, caller: Any) -> None:
        """Like `check_chain`, for a caller."""
        if self._watched is not None and (chain := read_chain(caller.auth_context())):
            self.check_chain(chain)

    def check_chain(self, chain: tuple[bytes, ...]) -> None:
        """Check a result of `read_chain`.

        Raises:
            LocalError: no current CA has issued the certificate, or it has long expired.
        """
        if self._watched is None or not chain:
            return
        current = self._watched.current
        if (end := chains.find_trust_end(current.authorities, *chain)) == chains.UNTRUSTED:
            problem = (
                "is from a cluster key that was removed; reconnect with the current key"
                if current.tokens
                else "is not from a CA that the node trusts; reconnect with a current one"
            )
        elif time.time() > end + self._grace:
            problem = "has expired; reconnect with a current one"
        else:
            return
        raise LocalError(f"the caller's certificate {problem}", reason=Reason.UNAUTHENTICATED)

    def list_names(self, caller: Any) -> list[str]:
        """Return a caller's alternative names, or else its common name, as far as its CAs may issue them."""
        identity = caller.auth_context()
        dns_names, uris = identity.get(_DNS, ()), identity.get("peer_uri", ())
        limits: tuple[Any, ...] = ()
        if self._watched is not None and (chain := read_chain(identity)):
            limits = chains.list_constraints(self._watched.current.authorities, *chain)
        # An access file tells the kinds apart by the colon, and a CA's rules for one kind do not apply to the other.
        found = [each for each in dns_names if b":" not in each] + [each for each in uris if b":" in each]
        if not (dns_names or uris or limits):  # a common name could spell a forbidden name
            found = identity.get("x509_common_name", ())
        names = (name.decode(errors="replace") for name in found)
        return [name for name in names if all(chains.permits_name(each, name) for each in limits)]


def names_of(caller: Any) -> list[str]:
    """Return the DNS names in a caller's certificate."""
    return [each.decode(errors="replace") for each in caller.auth_context().get(_DNS, ())]


def check_node(name: str, caller: Any, trust: TrustCheck) -> None:
    """Reject a caller that does not have a node certificate.

    Args:
        name: the DNS name that every node certificate has.
        trust: has the CAs of the peer port.

    Raises:
        RemoteError: the certificate lacks that name, or its CA may not issue it.
    """
    names = names_of(caller)
    if name not in names:
        raise RemoteError(
            f"the caller's certificate must have the name {name}, as node certificates do; it has "
            f"{', '.join(names) or 'none'}",
            reason=Reason.WRONG_CERTIFICATE,
        )
    if name not in trust.list_names(caller):
        raise RemoteError(
            f"a CA in the caller's chain permits no DNS names; add {name} to its name constraints",
            reason=Reason.WRONG_CERTIFICATE,
        )


def check_sender(name: str) -> Callable[[Any, Any], None]:
    """Return a check that rejects a peer's message unless its certificate matches the sender's node id.

    Args:
        name: the DNS name that every node certificate has. That of node n1 also has n1.NAME.
    """

    def check(request: Any, caller: Any) -> None:
        names = names_of(caller)
        node_id = request.sender.node_id
        wanted = f"{node_id}.{name}"
        if name in names and node_id and wanted in names:
            return
        has = ", ".join(names) or "none"
        raise RemoteError(
            f"sender.node_id is {node_id!r}, so the caller's certificate must have the names {name} and {wanted}; it "
            f"has {has}",
            reason=Reason.WRONG_CERTIFICATE,
            field="sender.node_id",
        )

    return check
