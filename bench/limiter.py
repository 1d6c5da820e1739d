"""Flask-Limiter under gunicorn: the latency that each storage adds.

The latency benchmark includes Redis if `redis-server` is on PATH.
"""

from __future__ import annotations

import asyncio
import http.client
import os
import random
import shutil
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any

from bench.cluster import Cluster
from bench.results import Benchmark, Measurement
from gossip_grpc.embedding.node import run_loop

WORKER_COUNT = 3
REQUESTS_PER_RUN = 1_000
USER_COUNT = 200


def create_app(uri: str) -> Any:
    """The application that gunicorn runs. Its limits are never reached."""
    import flask  # noqa: PLC0415  only this benchmark needs it
    import flask_limiter  # noqa: PLC0415

    import gossip_grpc.integrations.limits  # noqa: F401, PLC0415

    app = flask.Flask(__name__)
    limiter = flask_limiter.Limiter(lambda: flask.request.args["user"], app=app, storage_uri=uri)
    app.add_url_rule("/plain", "plain", lambda: str(os.getpid()))
    app.add_url_rule("/limited", "limited", limiter.limit("100000/10 seconds")(lambda: str(os.getpid())))
    return app


@contextmanager
def run_process(*command: str, **options: Any) -> Iterator[int]:
    """Yields the process ID."""
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, **options) as process:
        try:
            yield process.pid
        finally:
            process.terminate()


@contextmanager
def _run_gunicorn(uri: str) -> Iterator[int]:
    """Yields the port."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        command = [sys.executable, "-m", "gunicorn", "--bind", f"fd://{listener.fileno()}", "--no-control-socket"]
        command += ["--workers", str(WORKER_COUNT), "--preload", "--log-level", "warning"]
        with run_process(*command, f"bench.limiter:create_app({uri!r})", pass_fds=[listener.fileno()]):
            yield listener.getsockname()[1]


def find_free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return int(listener.getsockname()[1])


def _request(port: int, path: str) -> tuple[float, int | None]:
    """The seconds that a request took, and the process ID of its worker; None if it failed."""
    started = time.perf_counter()
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
        connection.request("GET", f"{path}?user={random.randrange(USER_COUNT)}")
        response = connection.getresponse()
        body = response.read()
    return time.perf_counter() - started, int(body) if response.status == 200 else None


def _measure_storage(name: str, uri: str, runs: int) -> list[Measurement]:
    def time_requests() -> list[list[float]]:
        """The times without and with a limit. They alternate, so that both see the same machine."""
        results = [_request(port, path) for path in ("/plain", "/limited") * REQUESTS_PER_RUN]
        if not all(worker for _, worker in results):
            raise RuntimeError(f"a request failed with {uri}")
        return [[seconds * 1e6 for seconds, _ in results[first::2]] for first in (0, 1)]

    with _run_gunicorn(uri) as port:
        time_requests()  # starts the nodes and opens the connections
        pairs = [time_requests() for _ in range(runs)]

    def added(percentile: int) -> list[float]:
        cuts = [[statistics.quantiles(times, n=100)[percentile - 1] for times in pair] for pair in pairs]
        return [limited - plain for plain, limited in cuts]

    return [
        Measurement("added latency, median", "µs", added(50), who=name),
        Measurement("added latency, p90", "µs", added(90), who=name),
    ]


async def _measure_daemons(runs: int) -> list[Measurement]:
    async with Cluster(3) as cluster:
        uri = "gossip://" + ",".join(node.client_address for node in cluster.nodes)
        return await asyncio.to_thread(_measure_storage, "three daemons", uri, runs)


def _measure_latency(runs: int) -> list[Measurement]:
    found = _measure_storage("memory (not shared)", "memory://", runs)
    if shutil.which("redis-server"):
        port = find_free_port()
        with run_process("redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", ""):
            found += _measure_storage("Redis", f"redis://127.0.0.1:{port}", runs)
    found += run_loop(_measure_daemons(runs))
    with tempfile.TemporaryDirectory(prefix="gossip-bench-") as directory:
        uri = f"gossip+embedded://127.0.0.1:{find_free_port()}?data_dir={directory}"
        return found + _measure_storage("host table", uri, runs)


BENCHMARKS = (Benchmark("limiter", "latency that Flask-Limiter adds to a request, by storage", _measure_latency),)
