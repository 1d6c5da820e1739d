"""What happens to a request under `/v1/` before it is served: its redirect, its token, and what needs no token."""

import posixpath
import re
from urllib.parse import unquote_plus

from gossip_grpc.node.calls.caller import token_of
from gossip_grpc.node.server.running_node import RunningNode
from gossip_grpc.node.web.calls import HttpCaller
from gossip_grpc.node.web.consul import nodes
from gossip_grpc.node.web.consul.routes import PREFIX, ROUTES
from gossip_grpc.node.web.http import HttpExchange
from gossip_grpc.process.config import addresses

_PUBLIC_PATHS = frozenset(f"{PREFIX}{path}" for path in ("status/leader", "status/peers", "catalog/services"))
"""Spring's health indicator reads these without its token, and start-up scripts wait for a leader."""

_NEEDLESS_SEGMENT = re.compile(r"//|/\.\.?(?:/|$)")


def is_consul_path(path: str) -> bool:
    return path.startswith(PREFIX)


def find_redirect(exchange: HttpExchange) -> str:
    """Return the URL to which Consul redirects a request; empty if it serves the request.

    Clients that join an address and a key often produce `//`. Consul redirects to the path without such segments, and
    from an endpoint that takes a name to the same with its slash.
    """
    path = exchange.path
    if _NEEDLESS_SEGMENT.search(path):
        path = posixpath.normpath(f"/{path.lstrip('/')}") + "/" * path.endswith("/")
    if is_consul_path(path) and f"{path.removeprefix(PREFIX)}/" in ROUTES:
        path += "/"
    if path == exchange.path or not is_consul_path(path):
        return ""
    return f"{path}?{exchange.query}" if exchange.query else path


def adopt_token(exchange: HttpExchange, *, is_open: bool) -> None:
    """Let `?token=`, or else Consul's header, stand for the bearer token. Spring sends an empty one if it has none.

    The parameter is removed from the query, so that no later error or log can quote it. An open API ignores all tokens,
    as Consul does without ACLs.
    """
    token = exchange.headers.get("x-consul-token", "")
    if "token" in unquote_plus(exchange.query):
        pairs = [(unquote_plus(one.partition("=")[0]), one) for one in exchange.query.split("&")]
        given = (unquote_plus(one.partition("=")[2]) for name, one in pairs if name == "token")
        token = next(filter(None, given), token)
        exchange.query = "&".join(one for name, one in pairs if name != "token")
    if is_open:
        exchange.headers.pop("authorization", None)
        exchange.is_exempt = True
    elif token:
        exchange.headers["authorization"] = f"Bearer {token}"


def is_public_read(exchange: HttpExchange) -> bool:
    """Whether a request has no token, and is one that Consul answers all the same. None of those may wait."""
    is_read = exchange.method == "GET" and exchange.path in _PUBLIC_PATHS and "&index=" not in f"&{exchange.query}"
    return is_read and not token_of(HttpCaller(exchange))


def build_public_document(node: RunningNode, path: str) -> object:
    """Return the result of a public read for a caller without rights. It names no service and no host."""
    if path.endswith("/leader"):
        return _hide_host_name(nodes.find_leader(node))
    return list(map(_hide_host_name, nodes.list_peers(node))) if path.endswith("/peers") else {}


def _hide_host_name(address: str) -> str:
    if not address or addresses.is_ip(addresses.parse(address).host):
        return address
    return f"0.0.0.0:{addresses.parse(address).port}"
