"""Authenticates each client by its certificate or token, and applies the checks of rights.py to its calls."""

from collections.abc import Callable
from copy import copy
from typing import Any, NamedTuple

from gossip_grpc.common.client_names import printable
from gossip_grpc.errors import LocalError, NotReadyError, Reason
from gossip_grpc.gen.gossip.v1 import (
    event_pb2,
)
from gossip_grpc.node.calls.caller import Caller, is_exempt, token_of
from gossip_grpc.node.server.access.audit import AuditLog, audit_fields
from gossip_grpc.node.server.access.closing import ConnectionCloser
from gossip_grpc.node.server.access.rights import (
    allow_anonymous,
    check_for,
    narrow_prefix,
    narrow_topics,
    permission_error,
    require_admin,
    require_registration,
    require_subscribe,
)
from gossip_grpc.node.server.methods import RpcMethod
from gossip_grpc.process.config.rules import format_value
from gossip_grpc.process.security.access import (
    END_OF_NAME,
    AccessList,
    Data,
    Rights,
    admin_rights,
    matches_prefix,
    matches_service,
    token_hash,
)
from gossip_grpc.process.security.sources import ReloadingCredentials, ReloadingValue
from gossip_grpc.process.security.tls import TrustCheck, read_chain
lazy from gossip_grpc.process.security import cluster_key

CLOSE_DELAY = 0.1
"""Seconds for which the connection of a withdrawn certificate stays open, so that its client gets the reason."""

_WATCHED_DATA = {
    "/gossip.v1.KeyValueService/Watch": Data.KV,
    "/gossip.v1.CounterService/Watch": Data.COUNTER,
    "/gossip.v1.SetService/Watch": Data.SET,
    "/gossip.v1.DiscoveryService/Watch": Data.SERVICE,
}

_KEYS_AND_SERVICES = {Data.KV: ("",), Data.SERVICE: ("",)}
_EXEMPT_RIGHTS = Rights("consul_access", _KEYS_AND_SERVICES, _KEYS_AND_SERVICES)


class Credential(NamedTuple):
    """How a client has authenticated. It contains no secret.

    Attributes:
        name: its name in the access file or in its certificate.
        key_id: identifies the cluster key that it uses; empty for none.
    """

    name: str = ""
    key_id: str = ""


class AccessGuard:
    """Authenticates and authorizes clients, and writes the audit log.

    Args:
        access: the access file; None to grant all permissions to every client that TLS accepts.
        credentials: the client listener's credentials; None without TLS.
        max_age: as for `TrustCheck`.

    Attributes:
        is_open: whether every caller has all permissions. Calls are then inspected only for the audit log.
    """

    def __init__(
        self,
        access: ReloadingValue[AccessList] | None,
        credentials: ReloadingCredentials | None,
        audit: AuditLog,
        max_age: float = 0.0,
    ) -> None:
        self.is_open = access is None and credentials is None
        self.has_access_file = access is not None
        self._access = access
        self._own_prefixes: tuple[object, dict[tuple[str, ...], tuple[str, ...]]] = None, {}
        self._credentials = credentials
        self._trust = TrustCheck(credentials, max_age)
        self._audit = audit
        self._closer = ConnectionCloser(CLOSE_DELAY)

    def admit(self, method: RpcMethod, caller: Caller) -> None:
        """Authenticate a caller before its request is read.

        Raises:
            LocalError: the caller is unknown (UNAUTHENTICATED), or must reconnect with another certificate.
        """
        try:
            self._check_certificate(caller)  # also for a health check, whose client makes no other call while it fails
            if self._access is not None and check_for(method.name) is not allow_anonymous:
                self._find_rights(caller)
        except LocalError as error:
            self._audit.log_rejection("", _caller_host(caller), _short_method_name(method.name), str(error))
            raise

    def _check_certificate(self, caller: Caller) -> None:
        try:
            self._trust.check(caller)
        except LocalError as error:
            if not self._trust.has_new_authorities:
                raise
            # A stock client keeps its connection after any error, and shows a renewed certificate only on the next one.
            self._closer.close_soon(caller.peer())
            raise NotReadyError(str(error)) from None

    def authorize(self, method: RpcMethod, request: Any, caller: Caller) -> None:
        """Authorize a request, and narrow it if it asks for more than the caller may read.

        Raises:
            LocalError: the caller is unknown (UNAUTHENTICATED), or lacks the permission (PERMISSION_DENIED).
        """
        name = method.name
        need = check_for(name)
        if self.is_open and need is not None and need is not require_admin:
            return
        self._trust.check(caller)  # again, because the call may have arrived on an older pipeline stream
        if self._access is None:
            self._check_key_token(caller)
        if need is allow_anonymous or (self._access is None and need is not None and need is not require_admin):
            return
        rights = None
        try:
            rights = self._find_rights(caller)
            if need is None:
                raise permission_error("no permission is defined for this method")
            need(rights, request)
        except LocalError as error:
            self._audit.log_rejection(
                rights.name if rights else "", _caller_host(caller), _short_method_name(name), str(error)
            )
            raise
        if need is require_admin:
            self._audit.log_admin_call(
                rights.name, _caller_host(caller), _short_method_name(name), **audit_fields(request)
            )

    def stream_check(self, method: RpcMethod, request: Any, caller: Caller) -> Callable[[], None] | None:
        """Return a check that ends a stream once a changed key or access file gives its caller less of it, or more.

        Args:
            request: as the caller has sent it, before `authorize` has narrowed it.
        """
        if self.is_open:
            return None
        access = self._access
        known, key_tokens = access.current if access else None, self._list_key_tokens()
        served, chain = self._list_served(method, request, caller), read_chain(caller.auth_context())

        def check() -> None:
            nonlocal known, key_tokens
            try:
                self._trust.check_chain(chain)
                current = access.current if access else None
                if current is known and self._list_key_tokens() == key_tokens:
                    return
                known, key_tokens = current, self._list_key_tokens()
                self.authorize(method, copy(request), caller)
            except LocalError as error:  # retryable, since the client may have the new key or token by now
                raise NotReadyError(str(error)) from None
            if (allowed := self._list_served(method, request, caller)) == served:
                return
            if not all(matches_prefix(allowed, prefix) for prefix in served):
                raise permission_error("the caller may no longer read all of this stream; open a new one")
            raise NotReadyError("the caller may now read more than this stream has; resume it to get the rest")

        return check

    def find_readable(self, caller: Caller | None, data: Data, prefix: str) -> tuple[str, ...]:
        """Return the parts of a prefix that an authorized caller may read. They are sorted, and do not overlap.

        Raises:
            LocalError: the caller has lost its permission meanwhile.
        """
        if caller is None or self._access is None:
            return (prefix,)
        return tuple(narrow_prefix(self._find_rights(caller).reads.get(data, ()), prefix, "prefix"))

    def list_own_prefixes(self, caller: Caller) -> tuple[str, ...]:
        """Return the prefixes of keys that a caller may write, or else read. The fewest clients share the first."""
        if self._access is None:
            return ("",)
        access, rights = self._access.current, self._find_rights(caller)
        if self._own_prefixes[0] is not access:
            self._own_prefixes = access, {}
        own, known = rights.writes.get(Data.KV) or rights.reads.get(Data.KV, ()), self._own_prefixes[1]
        if len(own) > 1 and own not in known:
            readers = [one.reads.get(Data.KV, ()) for one in access.list_rights()]
            known[own] = tuple(sorted(own, key=lambda key: sum(matches_prefix(one, key) for one in readers)))
        return known.get(own, own)

    def find_services(self, caller: Caller | None, service: str) -> tuple[str, ...]:
        """Like `find_readable`, for one service, or for all if the name is empty. See `matches_service`."""
        return self.find_readable(caller, Data.SERVICE, service and service.lower() + END_OF_NAME)

    def may_register(self, caller: Caller | None, service: str) -> bool:
        """Whether `require_registration` passes."""
        if caller is None or self._access is None:
            return True
        return matches_service(self._find_rights(caller).writes.get(Data.SERVICE, ()), service)

    def require_any_registration(self, caller: Caller | None) -> None:
        """Raise LocalError unless an authenticated caller may register at least one service."""
        if caller is not None and self._access is not None and not self._find_rights(caller).writes.get(Data.SERVICE):
            raise permission_error("the caller may not register any service")

    def require_registration(self, caller: Caller | None, service: str) -> None:
        """Raise LocalError unless an authenticated caller may register a service, or for an empty name all of them."""
        if caller is not None and self._access is not None:
            require_registration(self._find_rights(caller), service)

    def find_topics(self, caller: Caller | None, request: event_pb2.EventServiceSubscribeRequest) -> list[str]:
        """Like `find_readable`, for the topics of a subscription."""
        if caller is None or self._access is None:
            return list(request.topics)
        return narrow_topics(self._find_rights(caller), request)

    def _list_served(self, method: RpcMethod, request: Any, caller: Caller) -> tuple[str, ...]:
        """Return the sorted prefixes to which permissions narrow an authorized stream; none if they never do."""
        if self._access is not None and check_for(method.name) is require_subscribe:
            topics = self.find_topics(caller, request)
            names = sorted({topic[:-1] if topic.endswith("*") else f"{topic}\0" for topic in topics})
            return tuple(name for index, name in enumerate(names) if not name.startswith(tuple(names[:index])))
        data = _WATCHED_DATA.get(method.name)
        service: str = getattr(request, "service", "")
        if data is None or service:
            return ()
        return self.find_readable(caller, data, getattr(request, "prefix", ""))

    def identify_credential(self, caller: Caller) -> Credential:
        """Describe how a caller authenticates, for the list of clients."""
        key_id = self._find_key_id(caller)
        if self._access is None:
            names = [] if self.is_open else self._trust.list_names(caller)
            return Credential("cluster key" if key_id else printable("".join(names[:1])), key_id)
        try:
            return Credential(printable(self._find_rights(caller).name), key_id)
        except LocalError:
            return Credential("invalid token" if token_of(caller) else "")

    def is_admin(self, caller: Caller | None) -> bool:
        """Whether an admitted caller has the admin role. An in-process caller, None, has."""
        try:
            return caller is None or self._find_rights(caller).is_admin
        except LocalError:
            return False

    def may_see_services(self, caller: Caller) -> bool:
        """Whether the access file, if there is one, lets a caller see any service."""
        try:
            return bool(self._find_rights(caller).reads.get(Data.SERVICE))
        except LocalError:
            return False

    def read_version(self) -> object:
        """Return a value that changes when the keys or the access file are reloaded."""
        return id(self._access and self._access.current), id(self._credentials and self._credentials.current)

    def _list_key_tokens(self) -> tuple[str, ...]:
        """With an access file, the holder of a cluster key sends its token, and TLS asks for no certificate."""
        return self._credentials.current.tokens if self._credentials else ()

    def _is_key_token(self, token: str) -> bool:
        return bool(token) and token_hash(token) in map(token_hash, self._list_key_tokens())

    def _check_key_token(self, caller: Caller) -> None:
        """The HTTP port takes the token of a cluster key in place of a certificate, but checks it only once."""
        needs_token = self._list_key_tokens() and caller.peer().startswith("http:") and not is_exempt(caller)
        if needs_token and not self._is_key_token(token_of(caller)):
            raise LocalError(
                "the caller's token is from a cluster key that was removed; get the current one with `gossip-grpc key "
                "token`",
                reason=Reason.UNAUTHENTICATED,
            )

    def _find_key_id(self, caller: Caller) -> str:
        """Return the id of a caller's cluster key. The certificate counts first, since a connection keeps its own."""
        if self._credentials is None or not (current := self._credentials.current).key_ids:
            return ""
        for certificate in caller.auth_context().get("x509_pem_cert", ()):
            return cluster_key.read_key_id(certificate)
        by_token = dict(zip(map(token_hash, current.tokens), current.key_ids, strict=True))
        return by_token.get(token_hash(token_of(caller)), "")

    def _find_rights(self, caller: Caller) -> Rights:
        if is_exempt(caller) and not self.is_open:
            return _EXEMPT_RIGHTS
        names = self._trust.list_names(caller)
        if self._access is None:
            return admin_rights(names[0] if names else "anyone")
        if self._is_key_token(token := token_of(caller)):
            return admin_rights("cluster key")
        rights = self._access.current.find_rights(token, names)
        if rights is None:
            if not token and any(name == "authorization" for name, _ in caller.invocation_metadata() or ()):
                raise LocalError(
                    "the header `authorization` has no bearer token; send it as `authorization: Bearer TOKEN`",
                    reason=Reason.UNAUTHENTICATED,
                )
            shows = "a token that is not in the access file" if token else "no token"
            if names:
                shows += f", and a certificate for {format_value(names[0])}"
            elif read_chain(caller.auth_context()):
                shows += ", and a certificate with no name that the name constraints of its CA permit"
            raise LocalError(
                f"the caller has sent {shows}; create a token with `gossip-grpc token new`, and send it as "
                "`authorization: Bearer TOKEN`",
                reason=Reason.UNAUTHENTICATED,
            )
        return rights


def _caller_host(caller: Caller) -> str:
    return str(caller.peer()).rpartition(":")[0]


def _short_method_name(name: str) -> str:
    return name.rpartition(".")[2]
