"""Checks every call of a client for the right that the schema names for its method (`Right` in common.proto).

Nobody may call a method that names no right. If a listing, a watch or a subscription asks for more than its caller may
read, it is narrowed to what the caller may read. If that is several prefixes, the caller must choose one.

The audit log says what clients do with admin rights, and what is refused. It contains no values and no tokens. A client
that is refused again and again must not fill the log, or hide others. So a refusal of the same method for the same host
is logged once in `AGAIN` seconds. What admins do is counted apart, so that refusals cannot hide it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from operator import attrgetter
from types import ModuleType
from typing import Any

from gossip_grpc.config.rules import shown
from gossip_grpc.core.limits import MAX_BATCH, MAX_TOPICS
from gossip_grpc.errors import LocalError, NotReadyError, Reason
from gossip_grpc.gen.gossip.v1 import (
    cluster_pb2,
    common_pb2,
    counter_pb2,
    discovery_pb2,
    event_pb2,
    kv_pb2,
    pipeline_pb2,
    set_pb2,
)
from gossip_grpc.logs import Repeats, get_logger
from gossip_grpc.security.access import AccessList, Data, Rights, admin, below, covers, token_hash
from gossip_grpc.security.sources import Reloaded, Watched
from gossip_grpc.security.tls import Trust
from gossip_grpc.server.methods import Caller, Method, token_of

Need = Callable[[Rights, Any], None]
"""Raises LocalError if the caller lacks the right for a request. It may also narrow the request."""

AGAIN = 10.0
"""Seconds until the audit log says the same again."""

MOST = 1_000
"""Most lines of the audit log in that time, of each kind."""

_MAX_NAMED = 5
"""Most prefixes that an error names."""


def _free(rights: Rights, request: Any) -> None:
    """Everybody may call it, also without a token."""


def _anything(rights: Rights, request: Any) -> None:
    """Every known client may call it."""


def _admin(rights: Rights, request: Any) -> None:
    del request
    if not rights.is_admin:
        raise _refusal("this needs the role admin")


def _reads(data: Data) -> Need:
    return lambda rights, request: _check(rights.reads.get(data, ()), request.key, "key", "read")


def _writes(data: Data) -> Need:
    return lambda rights, request: _check(rights.writes.get(data, ()), request.key, "key", "write")


def _put_many(rights: Rights, request: Any) -> None:
    allowed = rights.writes.get(Data.KV, ())
    if not allowed:
        _check(allowed, "", "entries", "write")
    if not covers(allowed, ""):
        _check_count(request.entries, MAX_BATCH, "entries")
        for index, entry in enumerate(request.entries):
            _check(allowed, entry.key, f"entries[{index}].key", "write")


def _publishes(rights: Rights, request: Any) -> None:
    _check(rights.writes.get(Data.EVENT, ()), request.topic, "topic", "publish")


def _lists(data: Data) -> Need:
    def check(rights: Rights, request: Any) -> None:
        found = _narrowed(rights.reads.get(data, ()), request.prefix, "prefix")
        if len(found) > 1:
            raise _refusal(f"prefix is {shown(request.prefix)}; name one of {_some(found)}", "prefix")
        request.prefix = found[0]

    return check


def _subscribes(rights: Rights, request: Any) -> None:
    allowed = rights.reads.get(Data.EVENT, ())
    if covers(allowed, ""):
        return
    _check_count(request.topics, MAX_TOPICS, "topics")
    topics = []
    for index, topic in enumerate(request.topics):
        field = f"topics[{index}]"
        if topic.endswith("*"):
            topics += [f"{prefix}*" for prefix in _narrowed(allowed, topic[:-1], field)]
        else:
            _check(allowed, topic, field, "subscribe to")
            topics.append(topic)
        if len(topics) > MAX_TOPICS:
            many = f"the caller's rights make {len(topics):,} topics of the request, and {MAX_TOPICS} are allowed"
            raise LocalError(f"{field} is {shown(topic)}: {many}; name some, such as {_some(topics)}", field=field)
    request.topics[:] = topics


def _registers(rights: Rights, request: Any) -> None:
    path = "registration.service" if hasattr(request, "registration") else "service"
    _check(rights.writes.get(Data.SERVICE, ()), attrgetter(path)(request), path, "register")


def _finds(rights: Rights, request: Any) -> None:
    _check(rights.reads.get(Data.SERVICE, ()), request.service, "service", "see")


_BY_RIGHT: dict[int, Need] = {
    common_pb2.RIGHT_AUTHENTICATED: _anything,
    common_pb2.RIGHT_ADMIN: _admin,
    common_pb2.RIGHT_WRITE_ENTRIES: _put_many,
    common_pb2.RIGHT_PUBLISH: _publishes,
    common_pb2.RIGHT_SUBSCRIBE: _subscribes,
    common_pb2.RIGHT_REGISTER: _registers,
    common_pb2.RIGHT_RESOLVE: _finds,
}


def needs_in(schema: ModuleType, data: Data | None = None) -> dict[str, Need]:
    """The checks for the methods in a file of the schema. `data` is what the keys in their requests belong to."""
    checks = dict(_BY_RIGHT)
    if data is not None:
        checks[common_pb2.RIGHT_READ_KEY] = _reads(data)
        checks[common_pb2.RIGHT_READ_PREFIX] = _lists(data)
        checks[common_pb2.RIGHT_WRITE_KEY] = _writes(data)
    return {
        f"/{service.full_name}/{method.name}": checks[right]
        for service in schema.DESCRIPTOR.services_by_name.values()
        for method in service.methods
        if (right := method.GetOptions().Extensions[common_pb2.rule].right) in checks
    }


NEEDS: dict[str, Need] = {
    **needs_in(kv_pb2, Data.KV),
    **needs_in(counter_pb2, Data.COUNTER),
    **needs_in(set_pb2, Data.SET),
    **needs_in(event_pb2),
    **needs_in(discovery_pb2),
    **needs_in(cluster_pb2),
    **needs_in(pipeline_pb2),
    "/grpc.health.v1.Health/": _free,
    "/grpc.reflection.v1.ServerReflection/": _anything,
    "/grpc.reflection.v1alpha.ServerReflection/": _anything,
}
"""Method, or service with all its methods -> the right that it needs."""


def need_of(method: str) -> Need | None:
    """The right that a method needs; None if it is not in the table."""
    return NEEDS.get(method) or NEEDS.get(method.rpartition("/")[0] + "/")


class Audit:
    """The audit log of one node."""

    def __init__(self, node_id: str) -> None:
        self._log = get_logger(node_id=node_id)
        self._done = Repeats(again=AGAIN, most=MOST, log=self._log)
        self._refused = Repeats(again=AGAIN, most=MOST, log=self._log)

    def done(self, who: str, host: str, method: str, **facts: str) -> None:
        """A client uses an admin right."""
        if self._done.is_new((who, host, method, *facts.items())):
            self._log.info("admin call", client=who, host=host, method=method, **facts)

    def refused(self, who: str, host: str, method: str, why: str) -> None:
        """A client is refused."""
        if self._refused.is_new((host, method)):
            self._log.warning("call refused", client=who or "unknown", host=host, method=method, error=why)


class Guard:
    """Checks the rights of clients, and writes the audit log.

    Args:
        access: the access file; None to allow everything to every client that TLS accepts.
        credentials: those of the listener for clients, if it has TLS.

    Attributes:
        is_open: whether everybody who connects may do everything. Then only the audit log has an interest in calls.
    """

    def __init__(self, access: Reloaded[AccessList] | None, credentials: Watched | None, audit: Audit) -> None:
        self.is_open = access is None and credentials is None
        self._access = access
        self._credentials = credentials
        self._trust = Trust(credentials)
        self._audit = audit

    def admit(self, method: Method, caller: Caller) -> None:
        """Refuse whoever is unknown, before a request is read.

        Raises:
            LocalError: the caller is unknown (UNAUTHENTICATED).
        """
        if need_of(method.name) is _free:
            return
        self._trust.check(caller)
        if self._access is None:
            return
        try:
            self._find(caller)
        except LocalError as error:
            self._audit.refused("", _host(caller), _short(method.name), str(error))
            raise

    def authorize(self, method: Method, request: Any, caller: Caller) -> None:
        """Check a call. Narrows a request that asks for more than its caller may read.

        Raises:
            LocalError: the caller is unknown (UNAUTHENTICATED), or may not do this (PERMISSION_DENIED).
        """
        name = method.name
        need = need_of(name)
        if self.is_open and need is not None and need is not _admin:
            return
        self._trust.check(caller)  # again, since it may have come on a stream that is older
        if need is _free or (self._access is None and need is not None and need is not _admin):
            return
        rights = None
        try:
            rights = self._find(caller)
            if need is None:
                raise _refusal("nobody has said who may call this method")
            need(rights, request)
        except LocalError as error:
            self._audit.refused(rights.name if rights else "", _host(caller), _short(name), str(error))
            raise
        if need is _admin:
            self._audit.done(rights.name, _host(caller), _short(name), **_about(request))

    def follow(self, method: Method, request: Any, caller: Caller) -> Callable[[], None]:
        """The check that ends a stream once a new access file does not allow it any more."""
        access = self._access
        known = access.current if access else None

        def check() -> None:
            nonlocal known
            allowed = type(request)()
            try:
                self._trust.check(caller)
                if access is None or access.current is known:
                    return
                known = access.current
                allowed.CopyFrom(request)
                self.authorize(method, allowed, caller)
            except LocalError as error:  # it may have the new key or token by now, and goes on with that
                raise NotReadyError(str(error)) from None
            if allowed != request:
                raise _refusal("the caller may not read all of this any more; begin anew")

        return check

    def _find(self, caller: Caller) -> Rights:
        names = _names(caller.auth_context())
        if self._access is None:
            return admin(names[0] if names else "anyone")
        token = token_of(caller)
        credentials = self._credentials.current if self._credentials else None
        if token and credentials and token_hash(token) in map(token_hash, credentials.tokens):
            return admin("cluster key")
        rights = self._access.current.find(token, names)
        if rights is None:
            shows = "a token that is not in the access file" if token else "no token"
            raise LocalError(
                f"the caller has sent {shows}"
                + (f", and a certificate of {shown(names[0])}" if names else "")
                + "; make a token with `gossip-grpc token new`, and send it as `authorization: Bearer TOKEN`",
                reason=Reason.UNAUTHENTICATED,
            )
        return rights


def _names(identity: Mapping[str, Any]) -> list[str]:
    """The names in a caller's certificate: those for programs, or otherwise the one for people."""
    found = [*identity.get("peer_dns", ()), *identity.get("peer_uri", ())] or identity.get("x509_common_name", ())
    return [name.decode(errors="replace") for name in found]


def _host(caller: Caller) -> str:
    return str(caller.peer()).rpartition(":")[0]


def _short(name: str) -> str:
    return name.rpartition(".")[2]


def _about(request: Any) -> dict[str, str]:
    """What the audit log says about a request: its target, and the names of tags."""
    about = {}
    if node_id := getattr(request, "node_id", ""):
        about["member"] = node_id
    if tags := getattr(request, "tags", None):
        about["tags"] = ", ".join(sorted(tags))
    return about


def _check(allowed: tuple[str, ...], key: str, field: str, verb: str) -> None:
    if not covers(allowed, key):
        may = f"may {verb} what begins with {_some(allowed)}" if allowed else f"may not {verb} anything of this kind"
        raise _refusal(f"{field} is {shown(key)}, and the caller {may}", field)


def _check_count(items: Sequence[object], most: int, field: str) -> None:
    """Refuse more than the method takes, before the caller's right to each of them is looked at."""
    if len(items) > most:
        raise LocalError(f"{field} has {len(items)} items; at most {most} are allowed", field=field)


def _narrowed(allowed: tuple[str, ...], prefix: str, field: str) -> Sequence[str]:
    """The part of a prefix that a client may read."""
    if covers(allowed, prefix):
        return (prefix,)
    found = below(allowed, prefix)
    if not found:
        _check(allowed, prefix, field, "read")
    return found


def _some(prefixes: Sequence[str]) -> str:
    more = f" and {len(prefixes) - _MAX_NAMED} more" if len(prefixes) > _MAX_NAMED else ""
    return ", ".join(map(shown, prefixes[:_MAX_NAMED])) + more


def _refusal(what: str, field: str = "") -> LocalError:
    return LocalError(
        f"{what}; use another token, or change the access file", reason=Reason.PERMISSION_DENIED, field=field
    )
