"""A row for each method of the schema and for each HTTP route. Reads are derived; a route that writes needs a body."""

import json
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

from gossip_grpc.gen.gossip.v1 import common_pb2
from gossip_grpc.node.server.methods import MAX_DATA_REQUEST_BYTES, MAX_QUERY_REQUEST_BYTES
from gossip_grpc.node.web.consul.routes import PREFIX, ROUTES, ReadRoute
from gossip_grpc.node.web.port import OTHER_ROUTES
from tests.safety.cases import CASES, METHODS, Case

LARGEST_VALUE = 1 << 20

STORED_PREFIX, LISTED_PREFIX, STORED_KEY = "stored/", "stored/listed/", "stored/large/0"
"""The data of a full node, which the largest reads ask for."""

UNREPEATABLE = {
    "ClusterService.Leave": "it stops the node",
    "ClusterService.LeaveAfterHandover": "it stops the node",
    "ClusterService.Join": "it calls other hosts",
    "PipelineService.Call": "it carries the unary rows",
}


class HttpRequest(NamedTuple):
    method: str
    target: str
    body: bytes = b""
    content_type: str = ""


@dataclass(frozen=True)
class Row:
    """A kind of call.

    Attributes:
        build: returns the request for a name, at its usual or its largest size: a message, or an `HttpRequest`.
        method: the descriptor of an RPC.
        needs: the label of the row that creates what this one refers to.
        share: the fraction of the usual number of calls that a slow method gets.
    """

    label: str
    build: Callable[[str, bool], Any]
    method: Any = None
    needs: str = ""
    share: float = 1.0

    def __str__(self) -> str:
        return self.label


# The schema

_NEEDS = {
    "KeyValueService.Put": ("KeyValueService.Get", "KeyValueService.Delete", "KeyValueService.Touch"),
    "CounterService.Add": ("CounterService.Get", "CounterService.Reset", "CounterService.Delete"),
    "SetService.Add": ("SetService.Get", "SetService.Remove"),
    "LockService.Lock": ("LockService.Lock wait", "LockService.GetLock"),
    "DiscoveryService.StartMaintenance": ("DiscoveryService.EndMaintenance",),
    "PUT /v1/kv/": ("GET /v1/kv/", "DELETE /v1/kv/"),
    "PUT /v1/session/create": (
        *("PUT /v1/session/renew/", "PUT /v1/session/destroy/", "GET /v1/session/info/", "PUT /v1/kv/ acquire"),
    ),
    "PUT /v1/agent/service/register": (
        *(f"PUT /v1/agent/service/{verb}/" for verb in ("deregister", "maintenance")),
        *(f"PUT /v1/agent/check/{verb}/" for verb in ("pass", "warn", "fail", "update", "deregister")),
        *("GET /v1/agent/service/", "GET /v1/health/service/", "GET /v1/catalog/service/", "GET /v1/health/checks/"),
    ),
    "PUT /v1/catalog/register": ("PUT /v1/catalog/deregister",),
}
_NEEDED = {label: needed for needed, labels in _NEEDS.items() for label in labels}

_SHARES = {"ClusterService.Backup": 0.04, "ClusterService.Diagnose": 0.04, "GET /metrics": 0.2}


def _build_message(case: Case, name: str, is_largest: bool, *, waits: bool = False) -> Any:
    request = case.build_request(name)
    fields = request.DESCRIPTOR.fields_by_name
    for field in {"request_id", "limiter_id", "holder"} & set(fields):
        setattr(request, field, f"{field}-{name}-{waits}")
    if case.name == "DiscoveryService.Watch":  # each has its own list of all instances
        request.service, request.zone, request.include_unhealthy = "", name, True
    if waits:
        request.wait.FromSeconds(30)
    if "registration" in fields:  # an instance with its own address, and with other labels each time
        request.registration.port = 1 + hash(name) % 60_000
        request.registration.tags.append(name.ljust(8_000 if is_largest else 0, "x"))
    for field in {"value", "payload"} & set(fields):
        if fields[field].message_type is not None:
            getattr(request, field).text = name.ljust(LARGEST_VALUE if is_largest else 0, "x")
    if is_largest and not case.is_write:
        for field, value in ("key", STORED_KEY), ("prefix", STORED_PREFIX), ("page_size", 10_000):
            if field in fields:
                setattr(request, field, value)
    return request


def find_max_bytes(method: Any) -> int:
    """Return the largest request that a method accepts."""
    has_data = method.GetOptions().Extensions[common_pb2.rule].carries_data
    return MAX_DATA_REQUEST_BYTES if has_data else MAX_QUERY_REQUEST_BYTES


def _list_method_rows() -> list[Row]:
    rows = []
    for name, method in METHODS.items():
        if name not in UNREPEATABLE:
            case = [one for one in CASES if one.name == name and not (one.option or one.is_alone)][-1]
            rows.append(Row(name, partial(_build_message, case), method, _NEEDED.get(name, ""), _SHARES.get(name, 1)))
            if "wait" in method.input_type.fields_by_name:
                build = partial(_build_message, case, waits=True)
                rows.append(Row(f"{name} wait", build, method, _NEEDED.get(f"{name} wait", "")))
    return rows


# The HTTP routes


def _describe_service(name: str, is_largest: bool) -> dict[str, Any]:
    return {
        "ID": name,
        "Address": "127.0.0.1",
        "Port": 1 + hash(name) % 60_000,
        "Tags": [name.ljust(8_000 if is_largest else 0, "x")],
        "Meta": {"build": name.ljust(4_000 if is_largest else 0, "x")},
    }


def _register(name: str, is_largest: bool) -> dict[str, Any]:
    return _describe_service(name, is_largest) | {"Name": name, "Check": {"CheckID": name, "TTL": "60s"}}


def _register_externally(name: str, is_largest: bool) -> dict[str, Any]:
    return {"Node": name, "Address": "127.0.0.1", "Service": _describe_service(name, is_largest) | {"Service": name}}


def _set_keys(name: str, is_largest: bool) -> list[Any]:
    value = "eHh4" * (4_000 if is_largest else 1)
    return [{"KV": {"Verb": "set", "Key": f"{name}/{number}", "Value": value}} for number in range(2 + 18 * is_largest)]


WRITES: dict[str, Callable[[str, bool], tuple[str, Any]]] = {
    "PUT /v1/kv/": lambda name, is_largest: (name, name.ljust(LARGEST_VALUE * is_largest, "x").encode()),
    "PUT /v1/kv/ acquire": lambda name, _: (f"{name}?acquire={name}", b"value"),
    "DELETE /v1/kv/": lambda name, _: (name, b""),
    "PUT /v1/txn": lambda name, is_largest: ("", _set_keys(name, is_largest)),
    "PUT /v1/session/create": lambda name, _: ("", {"Name": name, "TTL": "600s"}),
    "PUT /v1/session/renew/": lambda name, _: (name, b""),
    "PUT /v1/session/destroy/": lambda name, _: (name, b""),
    "PUT /v1/catalog/register": lambda name, is_largest: ("", _register_externally(name, is_largest)),
    "PUT /v1/catalog/deregister": lambda name, _: ("", {"Node": name}),
    "PUT /v1/agent/reload": lambda _, __: ("", b""),
    "PUT /v1/agent/maintenance": lambda name, _: (f"?enable={hash(name) % 2}&reason={name}", b""),
    "PUT /v1/agent/service/register": lambda name, is_largest: ("", _register(name, is_largest)),
    "PUT /v1/agent/service/register again": lambda name, large: ("", _register("one", large) | {"Tags": [name]}),
    "PUT /v1/agent/service/deregister/": lambda name, _: (name, b""),
    "PUT /v1/agent/service/maintenance/": lambda name, _: (f"{name}?enable=true&reason={name}", b""),
    "PUT /v1/agent/check/register": lambda name, _: ("", {"Name": name, "TTL": "60s"}),
    "PUT /v1/agent/check/deregister/": lambda name, _: (name, b""),
    "PUT /v1/agent/check/pass/": lambda name, _: (f"{name}?note={name}", b""),
    "PUT /v1/agent/check/warn/": lambda name, _: (f"{name}?note={name}", b""),
    "PUT /v1/agent/check/fail/": lambda name, _: (f"{name}?note={name}", b""),
    "PUT /v1/agent/check/update/": lambda name, large: (
        name,
        {"Status": "passing", "Output": name * (1 + 999 * large)},
    ),
}
"""By method, path and variant: returns the rest of the target, and the body."""


def _build_write(label: str, name: str, is_largest: bool) -> HttpRequest:
    method, path, *_ = label.split()
    rest, body = WRITES[label](name, is_largest)
    return HttpRequest(method, path + rest, body if isinstance(body, bytes) else json.dumps(body).encode())


def _build_read(path: str, query: str, name: str, is_largest: bool) -> HttpRequest:
    if is_largest and path == f"{PREFIX}kv/":
        name = LISTED_PREFIX if "recurse" in query else STORED_KEY
    elif path == f"{PREFIX}health/state/":
        name = "any"
    return HttpRequest("GET", path + (name if path.endswith("/") else "") + query)


def list_missing_routes() -> list[str]:
    """Return the routes that write, and have no row."""
    labels = [f"{method} {PREFIX}{path}" for path, routes in ROUTES.items() for method in routes if method != "GET"]
    return [label for label in labels if label not in WRITES]


def _list_route_rows() -> list[Row]:
    builders: dict[str, Callable[[str, bool], HttpRequest]] = {}
    for endpoint, routes in ROUTES.items():
        path = PREFIX + endpoint
        for method, route in routes.items():
            if not isinstance(route, ReadRoute):
                labels = [label for label in WRITES if label.split()[:2] == [method, path]]
                builders |= {label: partial(_build_write, label) for label in labels}
                continue
            builders[f"GET {path}"] = partial(_build_read, path, "")
            if "recurse" in route.parameters:
                builders[f"GET {path} recurse"] = partial(_build_read, path, "?recurse&stale")
            if "index" in route.parameters:  # `callers.py` fills in the current index, and the wait
                builders[f"GET {path} wait"] = partial(_build_read, path, "?stale&index=INDEX&wait=WAIT")
    for path, (method, *_) in OTHER_ROUTES.items():
        body = b"{}" if method == "POST" else b""
        builders[f"{method} {path}"] = lambda *_, request=HttpRequest(method, path, body, "application/json"): request  # noqa: B008
    return [Row(label, build, None, _NEEDED.get(label, ""), _SHARES.get(label, 1)) for label, build in builders.items()]


ROWS = {row.label: row for row in (*_list_method_rows(), *_list_route_rows())}
