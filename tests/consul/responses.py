"""The same requests go to real Consul and to a node, whose responses must be the same but for the known differences."""

import asyncio
import json
import re
import time
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPConnection
from typing import Any, NamedTuple

from bench.peers.consul import call, consul, wait_until_served
from tests.consul.tools import expect
from tests.support.processes import NodeProcess

WEB = {"Name": "web", "Address": "127.0.0.1", "Meta": {"build": "7 (rc)"}}
TTL = {"TTL": "1h", "Notes": "a note"}

CATALOG = [
    *(f"GET {kind}/service/web{query}" for kind in ("catalog", "health") for query in ("", "?tag=v2", "?tag=v2&tag=x")),
    *(f"GET health/{path}" for path in ("service/web?passing", "service/web?passing=false&stale", "checks/web")),
    *(f"GET health/state/{state}" for state in ("any", "passing", "warning", "critical")),
    *(f"GET {path}" for path in ("catalog/services", "catalog/node/n00", "health/node/n00")),
    *("GET agent/services", "GET agent/checks"),
]

REQUESTS = [
    *(f"GET {path}" for path in ("agent/self", "agent/members", "catalog/nodes", "catalog/datacenters?dc=dc1")),
    *(f"GET {path}" for path in ("catalog/node/none", "health/node/none", "agent/service/none")),
    *CATALOG,
    ("PUT agent/service/register", {**WEB, "ID": "one", "Port": 1, "Tags": ["v2", "Host(`a`)"], "Check": TTL}),
    ("PUT agent/service/register", {**WEB, "Port": 2, "Weights": {"Passing": 5, "Warning": 2}, "Checks": [TTL]}),
    (
        "PUT agent/service/register",
        {"name": "db", "address": "db.internal", "port": 3, "check": {**TTL, "CheckID": "x"}},
    ),
    *CATALOG,
    "GET agent/service/one",
    "PUT agent/check/pass/service:one",
    ("PUT agent/check/update/x", {"Status": "passing"}),
    *CATALOG,
    "PUT agent/check/fail/x?note=full",
    ("PUT agent/service/register", {**WEB, "ID": "one", "Port": 1, "Tags": ["v3"], "Check": TTL}),
    *CATALOG,
    "PUT agent/service/maintenance/one?enable=true&reason=disk",
    *("GET health/service/web?passing", "PUT agent/service/maintenance/one?enable=false"),
    *("PUT agent/service/maintenance/one", "PUT agent/service/maintenance/none?enable=true"),
    "PUT agent/service/deregister/web",
    *CATALOG,
    *(("PUT agent/service/register", body) for body in ({"Port": 1}, "{", {**WEB, "Port": "1"})),
    *("GET health/service/", "GET health/service/web?passing=perhaps", "POST catalog/services"),
    # Keys
    *("GET kv/a", "GET kv/a?recurse", "GET kv/a?keys", "GET kv/?keys", "GET kv/?recurse", "GET kv/"),
    *(
        (f"PUT kv/{key}", key)
        for key in ("a", "a/b", "a/c/d", "a/c/e?flags=18446744073709551615", "a%20%C3%A9", "dir/")
    ),
    ("PUT kv/binary", b"\xff\x00"),
    "PUT kv/empty",
    *(f"GET kv/{path}" for path in ("a", "a?raw", "a?stale", "a?consistent", "a/c/e", "a%20%C3%A9", "dir/", "dir")),
    *(f"GET kv/{path}" for path in ("binary", "binary?raw", "empty", "empty?raw", "?recurse", "a/?recurse", "a?keys")),
    *(f"GET kv/{path}" for path in ("?keys&separator=/", "a/?keys&separator=/", "a?keys&separator=c", "a?pretty")),
    *("GET kv/a?index={index}&wait=200ms", "GET kv/a?index=x", "GET kv/a?index=1&wait=x", "GET kv/a?stale&consistent"),
    *("GET kv/a", ("PUT kv/a?cas={index}", "new"), ("PUT kv/a?cas={index}", "late"), "DELETE kv/a?cas={index}"),
    *(("PUT kv/a?cas=0", "taken"), ("PUT kv/fresh?cas=0", "free"), ("PUT kv/none?cas=5", "no"), "GET kv/?recurse"),
    *("GET kv/a", "DELETE kv/a?cas={index}", "DELETE kv/a?cas={index}", "DELETE kv/none", "DELETE kv/a/c?recurse"),
    *(
        "GET kv/?keys",
        "PUT kv/",
        "PUT kv/a?flags=x",
        "PUT kv/a?cas=x",
        "DELETE kv/",
        "DELETE kv/?recurse",
        "GET kv/?keys",
    ),
]

VARYING = re.compile(r"\.(CreateIndex|ModifyIndex|Output)$|(catalog/.*\[\]|\.Node)\.ID$|members.*\.(Port|role)$")
"""The places where a node has a value of its own, of the same type."""

LACKING = re.compile(
    r"""^(?!kv/).*\.(CreateIndex|ModifyIndex)$  # only keys have versions
    | \.(Service)?(Connect|Proxy|Kind|TaggedAddresses)$  # for the service mesh, and several datacenters
    | \.(Definition|Type|ContentHash|consul-network-segment)$
    | ^agent/(self|members).*\.(?!(Datacenter|NodeName|Name|Addr|dc)$)\w+$  # the internals of an agent""",
    re.VERBOSE,
)
"""The places where a node may lack a field."""

STATUSES = {"kv/a?cas=x": 400, "kv/a?flags=x": 400}
"""Malformed requests to which Consul responds with 500."""


class Response(NamedTuple):
    status: int
    headers: dict[str, str]
    body: Any


def send_all(address: str) -> list[Response]:
    responses, index = [], 0
    for request in REQUESTS:
        line, body = (request, b"") if isinstance(request, str) else request
        method, path = line.format(index=index).split()
        with closing(HTTPConnection(address, timeout=30)) as connection:
            connection.request(method, f"/v1/{path}", json.dumps(body) if isinstance(body, dict) else body)
            response = connection.getresponse()
            data, headers = response.read(), {name.lower(): value for name, value in response.getheaders()}
        index = int(headers.get("x-consul-index", index)) if method == "GET" else index
        is_json = headers.get("content-type") == "application/json" and data
        responses.append(Response(response.status, headers, json.loads(data) if is_json else data))
        if path.startswith("agent/") and method == "PUT":
            time.sleep(0.3)  # an agent of Consul may update the catalog after its response
    return responses


def is_consuls_own(item: object) -> bool:
    """Consul lists itself as a service, and has a check for each node."""
    return item == "consul" or (isinstance(item, dict) and item.get("CheckID") == "serfHealth")


def compare(theirs: Any, ours: Any, path: str) -> Iterator[str]:
    """Yield the differences of two documents."""
    if isinstance(theirs, dict) and isinstance(ours, dict):
        for name in sorted(theirs.keys() | ours.keys()):
            if name not in theirs:
                yield f"{path}.{name} is not Consul's"
            elif name not in ours:
                if not (LACKING.search(f"{path}.{name}") or is_consuls_own(name)):
                    yield f"{path}.{name} is missing"
            elif not VARYING.search(f"{path}.{name}") or type(theirs[name]) is not type(ours[name]):
                yield from compare(theirs[name], ours[name], f"{path}.{name}")
    elif isinstance(theirs, list) and isinstance(ours, list):
        theirs = [item for item in theirs if not is_consuls_own(item)]
        if path.startswith("catalog/services"):  # Consul lists a service's tags in a random order
            theirs.sort()
        if len(theirs) != len(ours):
            yield f"{path} has {len(ours)} items, and not {len(theirs)}"
        for pair in zip(theirs, ours, strict=False):
            yield from compare(*pair, f"{path}[]")
    elif theirs != ours and (theirs, ours) != (None, {}):  # Go's empty map
        yield f"{path} is {ours!r}, and not {theirs!r}"


def compare_responses(request: Any, theirs: Response, ours: Response) -> Iterator[str]:
    path = (request if isinstance(request, str) else request[0]).split()[1]
    if STATUSES.get(path, theirs.status) != ours.status:
        yield f"{path}: the status is {ours.status}, and not {theirs.status}"
    elif theirs.status in (200, 404):
        for name in ("x-consul-index", "x-consul-knownleader", "x-consul-lastcontact"):
            if name in theirs.headers and name not in ours.headers:
                yield f"{path}: the header {name} is missing"
        if theirs.status == 200:
            yield from compare(theirs.body, ours.body, path)


async def test_a_node_responds_as_consul_does():
    async with consul(1) as real:
        await expect(
            lambda: any(node["Meta"] for node in call(real.address, "GET", "catalog/nodes")), True
        )  # after its first sync
        theirs = await asyncio.to_thread(send_all, real.address)
    node = await NodeProcess.start("--node-id=n00", "--http-listen=127.0.0.1:0")
    try:
        address = (await node.wait_for_log("node started"))["http_address"]
        await wait_until_served(address, "catalog/services")
        ours = await asyncio.to_thread(send_all, address)
    finally:
        await node.close()
    differences = {one for each in zip(REQUESTS, theirs, ours, strict=True) for one in compare_responses(*each)}
    assert not differences, "\n".join(sorted(differences))
