"""A real Prometheus discovers self-registering processes, and drops one that is killed, over HTTP and over DNS.

make use-case NAME=prometheus

Needs the program prometheus. DNS also needs root, because Prometheus only queries name servers on port 53.
"""

import json
import os
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import urllib.request
from contextlib import ExitStack, suppress
from pathlib import Path

from gossip_grpc import BlockingNode, Config

HERE = Path(__file__).parent
HOST = f"127.{random.randint(1, 250)}.{random.randint(1, 250)}"
"""A random loopback prefix. With its own addresses, the example can use the default ports."""

WITH_NAME_SERVER = 'mount --bind "$1" /etc/resolv.conf && shift && exec "$@"'
"""Overrides the name server for a single program. In production, the host's resolver forwards the domain gossip."""

Targets = dict[str, dict[str, str]]
"""Job -> instance -> its label `team`."""


def reached() -> Targets:
    """The targets that Prometheus reaches, as its page shows them."""
    with urllib.request.urlopen(f"http://{HOST}.1:9090/api/v1/targets", timeout=10) as answer:
        targets = json.load(answer)["data"]["activeTargets"]
    found: Targets = {}
    for labels in [target["labels"] for target in targets if target["health"] == "up"]:
        found.setdefault(labels["job"], {})[labels["instance"]] = labels.get("team", "")
    return found


def wait_for(what: str, expected: Targets) -> None:
    begun = time.monotonic()
    found: Targets = {}
    while found != expected:
        time.sleep(0.05)
        try:
            found = reached()
        except OSError:  # Prometheus is still starting
            continue
    print(f"{what}: {time.monotonic() - begun:.1f} s")
    for job, instances in sorted(found.items()):
        for instance, team in sorted(instances.items()):
            print(f"  {job:9}{instance:22}{team}".rstrip())
    sys.stdout.flush()


def main(is_quick: bool) -> None:
    has_dns = os.geteuid() == 0
    if not has_dns:
        print("without DNS: only root can listen at port 53")
    config = Config(
        node_id="a",
        peer_listen=f"{HOST}.1:7946",
        client_listen=f"{HOST}.1:7947",
        http_listen=f"{HOST}.1:7948",
        dns_listen=f"{HOST}.1:53" if has_dns else "",
    )
    with tempfile.TemporaryDirectory() as folder, BlockingNode(config) as node, ExitStack() as ending:

        def run(*command: str) -> subprocess.Popen[bytes]:
            process = subprocess.Popen(command, stderr=subprocess.DEVNULL)
            ending.callback(process.wait)
            ending.callback(process.kill)
            return process

        def start(number: int, team: str) -> subprocess.Popen[bytes]:
            return run(sys.executable, str(HERE / "worker.py"), f"{HOST}.{number}", team, node.client_address)

        # Use the file unchanged, except for the addresses and shorter intervals.
        text = (HERE / "prometheus.yml").read_text().replace("127.0.0", HOST).replace("15s", "1s").replace("5s", "1s")
        Path(folder, "prometheus.yml").write_text(text)
        Path(folder, "resolv.conf").write_text(f"nameserver {HOST}.1\n")
        own = ("unshare", "--mount", "sh", "-c", WITH_NAME_SERVER, "sh", f"{folder}/resolv.conf") if has_dns else ()
        files = (f"--config.file={folder}/prometheus.yml", f"--storage.tsdb.path={folder}/data")
        run(*own, "prometheus", *files, f"--web.listen-address={HOST}.1:9090")

        def expect(what: str, **teams: int) -> None:
            """Wait until Prometheus reaches one instance of each of these teams."""
            instances = {f"{HOST}.{number}:8080": team for team, number in teams.items()}
            by_http = {instance: team for instance, team in instances.items() if team != "billing"}
            wait_for(what, {"by-http": by_http} | ({"by-dns": dict.fromkeys(instances, "")} if has_dns else {}))

        start(11, "web")
        killed = start(12, "search")
        start(13, "billing")
        expect("Prometheus finds the workers", web=11, search=12, billing=13)
        killed.kill()
        start(14, "mail")
        expect("one is killed, another one comes", web=11, mail=14, billing=13)
        if not is_quick:
            print(f"See for yourself at http://{HOST}.1:9090 (Status, Targets). Ctrl-C ends it.", flush=True)
            with suppress(KeyboardInterrupt):
                time.sleep(86_400)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # ends the other processes too
    if not shutil.which("prometheus"):
        print("missing here: prometheus; on Debian: apt install prometheus")
        sys.exit(77)
    main("--quick" in sys.argv)
    sys.exit(0 if os.geteuid() == 0 else 77)
