"""gunicorn on three hosts (network namespaces), with recycled workers, a killed node holder and a partition. As root.

One user sends three times the limit to the hosts in turn, and every second request comes from a new user.
"""

from __future__ import annotations

import argparse
import http.client
import json
import os
import signal
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from importlib import import_module
from pathlib import Path
from typing import Any

from bench import processes
from bench.children import exit_on_sigterm, run_process
from bench.growth_plot import plot_growth
from bench.sites import create_cluster_key

LIMIT, WINDOW, REQUESTS_PER_SECOND, HTTP_PORT = 100, 20, 30, 8000


def create_app(uri: str) -> Any:
    import flask  # noqa: PLC0415  only the workers need it
    import flask_limiter  # noqa: PLC0415

    import gossip_grpc.integrations.limits  # noqa: F401, PLC0415

    app = flask.Flask(__name__)
    limiter = flask_limiter.Limiter(lambda: flask.request.args["user"], app=app, storage_uri=uri)
    app.add_url_rule("/", "index", limiter.limit(f"{LIMIT}/{WINDOW} seconds")(lambda: ""))
    return app


def _request(address: str, user: str) -> int:
    with suppress(OSError), closing(http.client.HTTPConnection(address, HTTP_PORT, timeout=10)) as connection:
        connection.request("GET", f"/?user={user}")
        return connection.getresponse().status
    return 0


def _find_holders(master: int) -> list[int]:
    return [worker for worker in processes.list_children(master) if processes.list_children(worker)]


def _kill_holder(master: int) -> None:
    for holder in _find_holders(master):
        os.kill(holder, signal.SIGKILL)
        print(f"killed the holder {holder}", flush=True)


def _read_megabytes(master: int) -> float:
    total = 0
    for process in (master, *processes.with_children(processes.list_children(master))):
        with suppress(OSError, IndexError):  # it is being recycled
            total += processes.proportional_bytes(process)
    return round(total / 1e6, 1)


def _run_window(start: float, addresses: list[str], fault: Callable[[], object] | None) -> dict[str, Any]:
    statuses = Counter[tuple[bool, int]]()
    for number in range(1, WINDOW * REQUESTS_PER_SECOND):
        time.sleep(max(start + number / REQUESTS_PER_SECOND - time.time(), 0))
        if time.time() > start + WINDOW - 0.1:  # the hit could count in the next window
            break
        if fault and number == 2 * LIMIT - 20:  # ten hits before the limit, where it matters most
            fault()
        is_greedy = number % 2 == 0
        statuses[is_greedy, _request(addresses[number % 3], "greedy" if is_greedy else f"{start}-{number}")] += 1
    failed = statuses.total() - statuses[True, 200] - statuses[True, 429] - statuses[False, 200]
    return {"requests": statuses.total(), "admitted": statuses[True, 200], "failed": failed}


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.three_hosts", description=__doc__)
    parser.add_argument("--minutes", type=float, default=20)
    parser.add_argument("--plot", type=Path, default=Path("build/three-hosts.svg"))
    options = parser.parse_args()
    exit_on_sigterm()
    windows, rows = int(options.minutes * 60 / WINDOW), []
    with ExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="gossip-bench-"))
        network = stack.enter_context(import_module("tests.networks").Network())
        hosts, masters = [network.add() for _ in range(3)], []
        uri = f"gossip+embedded://{','.join(host.peer_address for host in hosts)}"
        uri += f"?cluster_key_file={create_cluster_key(directory)}&data_dir={directory}/"
        for host in hosts:
            command = [*host.command(), sys.executable, "-m", "gunicorn", "--bind", f"{host.address}:{HTTP_PORT}"]
            command += ["--workers=4", "--preload", "--max-requests=200", "--max-requests-jitter=100"]
            command += [
                "--no-control-socket",
                "--log-level=warning",
                f"bench.three_hosts:create_app({uri + host.address!r})",
            ]
            masters.append(stack.enter_context(run_process(*command)))
        for host in hosts:
            while _request(host.address, "warm-up") != 200:
                time.sleep(0.2)
        faults: dict[int, Callable[[], object]] = {
            windows // 4: lambda: _kill_holder(masters[0]),
            windows // 2: lambda: network.split(hosts[:1], hosts[1:]),
            windows * 6 // 10: network.heal,
            windows * 3 // 4: lambda: _kill_holder(masters[1]),
        }
        first = (time.time() + 5) // WINDOW + 1
        for number in range(windows):
            row = _run_window((first + number) * WINDOW, [host.address for host in hosts], faults.get(number))
            row |= {"megabytes": list(map(_read_megabytes, masters)), "holders": list(map(_find_holders, masters))}
            rows.append(row)
            print(json.dumps({"window": number} | row), flush=True)
    panels = {
        f"hits admitted by a limit of {LIMIT}": {"all hosts": [row["admitted"] for row in rows]},
        "PSS of gunicorn (MB)": {f"host {host + 1}": [row["megabytes"][host] for row in rows] for host in range(3)},
    }
    plot_growth(options.plot, "minutes", [number * WINDOW / 60 for number in range(windows)], panels)


if __name__ == "__main__":
    main()
