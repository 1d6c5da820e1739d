"""The web UI: its static files, and the `/overview` endpoint that it needs besides the client API.

The files in `assets/` are served as they are. There is no build step, and nothing is loaded from other hosts.
"""

import json
import time
from collections import deque
from collections.abc import Mapping
from hashlib import sha256
from pathlib import Path
from typing import Any

from google.protobuf import json_format

from gossip_grpc.core.members.membership import MemberState
from gossip_grpc.errors import LocalError, ProtocolError
from gossip_grpc.gen.gossip.v1 import cluster_pb2
from gossip_grpc.node.server.access.admission import SMALL_MESSAGE_BYTES
from gossip_grpc.node.server.methods import MethodTable
from gossip_grpc.node.server.running_node import RunningNode
from gossip_grpc.node.web.calls import HttpCaller, read_body, send_error
from gossip_grpc.node.web.http import HttpExchange

ASSETS = Path(__file__).parent / "assets"

MONITORS_CACHE_TTL = 3.0
"""Seconds for which the monitor assignments are cached. Computing them takes 20 ms with 1,000 members."""

MAX_TREND_SAMPLES = 300
"""Chart samples that are kept, which cover ten minutes."""

_TYPES = {".html": "text/html", ".css": "text/css", ".js": "text/javascript", ".svg": "image/svg+xml"}

_POLICY = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; connect-src 'self'; "
    "base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
)
"""Forbids resources from other hosts, and framing, which prevents clickjacking."""

_HEADERS = (
    ("content-security-policy", _POLICY),
    ("x-content-type-options", "nosniff"),
    ("referrer-policy", "no-referrer"),
    ("cache-control", "no-cache"),
)


class StaticFiles:
    """The files of the web UI, held in memory."""

    def __init__(self) -> None:
        self._files = {f"/{path.name}": path.read_bytes() for path in ASSETS.iterdir() if path.suffix in _TYPES}
        self._files["/"] = self._files.pop("/index.html")
        self._tags = {name: f'"{sha256(data).hexdigest()[:20]}"' for name, data in self._files.items()}

    def __contains__(self, path: str) -> bool:
        return path in self._files

    async def handle_request(self, exchange: HttpExchange) -> None:
        """Send a file, or 304 if the browser has it cached."""
        path = exchange.path
        kind = _TYPES[Path(path).suffix or ".html"]
        headers = [("content-type", f"{kind}; charset=utf-8"), ("etag", self._tags[path]), *_HEADERS]
        await exchange.respond(200, self._files[path], headers)


class Trends:
    """Recent history of a node's main metrics, so that the web UI has charts without Prometheus.

    A sample is taken whenever the node measures its event loop lag.
    """

    def __init__(self, node: RunningNode) -> None:
        self._node = node
        self._previous_totals = self._read_totals()
        self._samples: deque[Mapping[str, float]] = deque(maxlen=MAX_TREND_SAMPLES)
        self._record_sample(0.0)
        node.vitals.on_loop_lag.append(self._record_sample)

    def samples_after(self, at: float) -> list[Mapping[str, float]]:
        """Return the samples taken after a Unix time."""
        return [sample for sample in self._samples if sample["at"] > at]

    def _record_sample(self, late: float) -> None:
        self._samples.append(self._build_sample(self._previous_totals, late))
        self._previous_totals = self._read_totals()

    def _read_totals(self) -> Mapping[str, float]:
        """Read the monotonic counters from which rates are computed."""
        engine = self._node.engine
        stats = engine.stats
        return {
            "time": time.monotonic(),
            "writes": engine.store.next_sequence + stats.records_merged,
            "bytes": stats.bytes_sent + stats.bytes_received,
            "processor": time.process_time(),
        }

    def _build_sample(self, before: Mapping[str, float], late: float) -> Mapping[str, float]:
        """Build a sample from the current gauges and the rates since `before`."""
        now = self._read_totals()
        seconds = max(now["time"] - before["time"], 0.001)
        engine = self._node.engine
        membership = engine.view.membership
        alive = sum(membership.status(name) is MemberState.ALIVE for name in engine.store.members())
        return {
            "at": round(time.time(), 3),
            "alive": alive,
            "records": engine.store.live_count,
            "late": round(late, 4),
            **{name: round((now[name] - before[name]) / seconds, 4) for name in ("writes", "bytes", "processor")},
        }


class Overview:
    """Serves `/overview`, which the web UI polls: status, problems, monitor assignments and chart samples.

    Args:
        methods: the client API, which enforces that the caller may read the status.
    """

    def __init__(self, node: RunningNode, methods: MethodTable) -> None:
        self._node = node
        self._methods = methods
        self._trends = Trends(node)
        self._monitors_cached_at = float("-inf")
        self._cached_monitors: tuple[str, Mapping[str, list[str]]] = ("", {})

    async def handle_request(self, exchange: HttpExchange) -> None:
        """Respond, omitting the samples up to `since`, and the monitors if their version still equals `monitors`."""
        caller = HttpCaller(exchange)
        try:
            request = _parse_request(await read_body(exchange, SMALL_MESSAGE_BYTES))
            name = "/gossip.v1.ClusterService/GetStatus"
            status = await self._methods.handle_unary(name, cluster_pb2.ClusterServiceGetStatusRequest(), caller)
        except ProtocolError as error:
            await send_error(exchange, error)
            return
        version, monitors = self._get_monitors()
        found: dict[str, Any] = {
            "status": json_format.MessageToDict(status),
            "trends": self._trends.samples_after(request["since"]),
            "problems": list(status.problems),
            "version": version,
            "visibleKeys": len(self._node.engine.store.registers.keys),  # the status does not show that keys are hidden
        }
        if version != request["monitors"]:
            found["monitors"] = monitors
        await exchange.respond_json(found)

    def _get_monitors(self) -> tuple[str, Mapping[str, list[str]]]:
        """Return a version hash and the monitors of each member, cached for `MONITORS_CACHE_TTL`."""
        now = time.monotonic()
        if now < self._monitors_cached_at + MONITORS_CACHE_TTL:
            return self._cached_monitors
        engine = self._node.engine
        monitors = {name: engine.view.membership.monitors.monitors_of(name) for name in sorted(engine.store.members())}
        self._monitors_cached_at, self._cached_monitors = (
            now,
            (sha256(json.dumps(monitors).encode()).hexdigest()[:20], monitors),
        )
        return self._cached_monitors


def _parse_request(raw: bytes) -> Mapping[str, Any]:
    try:
        given = json.loads(raw)
        return {"since": float(given["since"]), "monitors": str(given["monitors"])}
    except ValueError, KeyError, TypeError, RecursionError:
        raise LocalError('send {"since": SECONDS, "monitors": "VERSION"}') from None
