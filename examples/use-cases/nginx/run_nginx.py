"""Load-tests nginx while its backends start, drain and are killed.

Several nginx instances run side by side: one follows DNS, one a template, and one has a fixed list.

make use-case NAME=nginx

Needs the programs nginx and wrk.
"""

import random
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, closing
from pathlib import Path

from gossip_grpc import BlockingNode, Config

HERE = Path(__file__).parent
HOST = f"127.{random.randint(1, 250)}.{random.randint(1, 250)}"
"""A random loopback prefix. With its own addresses, the example can use the default ports."""

WAYS = {
    "by DNS": ("dns.conf", 8001),
    "by template": ("template.conf.j2", 8002),
    "fixed list": ("static.conf", 8003),
    "by SRV": ("srv.conf", 8004),
}
"""Discovery method -> nginx configuration file and port."""

SINCE = (1, 27, 3)
"""The first version of nginx that can follow SRV records."""

CONNECTIONS = 6
"""Connections per wrk, which is also its number of requests in flight."""

NGINX = """
daemon off;
worker_processes 1;
pid nginx.pid;
events {}
http {
    access_log off;
    client_body_temp_path tmp; proxy_temp_path tmp; fastcgi_temp_path tmp; uwsgi_temp_path tmp; scgi_temp_path tmp;
    include site.conf;
}
"""


class Stage:
    """The example's processes, which are stopped when it exits."""

    def __init__(self, ending: ExitStack, folder: Path, node: BlockingNode) -> None:
        self.ending, self.folder, self.node = ending, folder, node

    def run(self, *command: str) -> subprocess.Popen[str]:
        process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
        self.ending.callback(process.wait)
        self.ending.callback(process.terminate)
        return process

    def shop(self, number: int) -> subprocess.Popen[str]:
        return self.run(sys.executable, str(HERE / "shop.py"), f"{HOST}.{number}", self.node.client_address)

    def wait_for_shops(self, count: int) -> None:
        with closing(self.node.watch_service("shop")) as changes:
            next(shops for shops in changes if len(shops) == count)

    def nginx(self, site: str) -> None:
        """Start nginx with a configuration from this folder. For a template, also start the command that renders it."""
        folder = self.folder / site
        folder.mkdir()
        text = (HERE / site).read_text().replace("127.0.0", HOST)
        (folder / site).write_text(text)
        (folder / "nginx.conf").write_text(NGINX)
        (folder / "site.conf").write_text("" if site.endswith(".j2") else text)
        command = ("nginx", "-e", "error.log", "-p", str(folder), "-c", "nginx.conf")
        self.run(*command)
        if site.endswith(".j2"):
            while not (folder / "nginx.pid").exists():
                time.sleep(0.01)
            follow = ("-m", "gossip_grpc", "template", str(folder / site), str(folder / "site.conf"))
            reload = ("--exec", shlex.join((*command, "-s", "reload")))
            self.run(sys.executable, *follow, *reload, "--address", self.node.client_address)

    def load(self, port: int) -> subprocess.Popen[str]:
        """Send orders to an nginx, one after the other on each connection."""
        how = ("-t", "1", "-c", str(CONNECTIONS), "-d", "1h", "--timeout", "60s", "-s", str(HERE / "order.lua"))
        return self.run("wrk", *how, f"http://{HOST}.1:{port}/")


def has_srv() -> bool:
    text = subprocess.run(["nginx", "-v"], check=True, capture_output=True, text=True).stderr
    return tuple(map(int, re.findall(r"\d+", text))) >= SINCE


def wait_until_open(port: int) -> None:
    while True:
        try:
            return socket.create_connection((f"{HOST}.1", port)).close()
        except ConnectionRefusedError:
            time.sleep(0.01)


def stop(load: subprocess.Popen[str]) -> tuple[int, int]:
    """Returns how many requests have failed, and how many there were."""
    load.send_signal(signal.SIGINT)
    text = load.communicate()[0]
    [answered] = re.findall(r"(\d+) requests in", text)
    lost = sum(map(int, re.findall(r"(?:connect|read|write|timeout) (\d+)", text)))
    refused = sum(map(int, re.findall(r"Non-2xx or 3xx responses: (\d+)", text)))
    return refused + lost, int(answered) + lost


def main(seconds: float) -> int:
    """Run the phases. Each has `seconds` of steady load before and after its change."""
    config = Config(
        node_id="a", peer_listen=f"{HOST}.1:7946", client_listen=f"{HOST}.1:7947", dns_listen=f"{HOST}.1:7953"
    )
    failed = {}
    ways = {way: place for way, place in WAYS.items() if way != "by SRV" or has_srv()}
    with tempfile.TemporaryDirectory() as folder, BlockingNode(config) as node, ExitStack() as ending:
        stage = Stage(ending, Path(folder), node)
        shops = [stage.shop(number) for number in (11, 12, 13)]
        stage.wait_for_shops(3)
        for site, _ in ways.values():
            stage.nginx(site)
        for _, port in ways.values():
            wait_until_open(port)

        print(f"{'failed requests':18}", *(f"{way:>14}" for way in ways), flush=True)
        for part in ("a fourth comes", "two drain and end", "one is killed"):
            loads = [stage.load(port) for _, port in ways.values()]
            time.sleep(seconds)
            if part == "a fourth comes":
                stage.shop(14)
                stage.wait_for_shops(4)
            elif part == "two drain and end":
                for shop in shops[:2]:
                    shop.terminate()
                for shop in shops[:2]:
                    shop.wait()
            else:
                shops[2].kill()
            time.sleep(seconds)
            results = [stop(load) for load in loads]
            print(f"{part:18}", *(f"{f'{wrong} of {sent}':>14}" for wrong, sent in results), flush=True)
            failed[part] = results[0][0]
    # Each connection may lose its request in flight, and the next one, since the listener can close after the
    # connection.
    allowed = {"a fourth comes": 0, "two drain and end": 0, "one is killed": 2 * CONNECTIONS}
    if wrong := [part for part, count in failed.items() if count > allowed[part]]:
        print("More requests failed by DNS than should:", ", ".join(wrong))
        return 1
    return 0


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # ends the other processes too
    if missing := [program for program in ("nginx", "wrk") if not shutil.which(program)]:
        print(f"missing here: {', '.join(missing)}; on Debian: apt install {' '.join(missing)}")
        sys.exit(77)
    sys.exit(main(0.3 if "--quick" in sys.argv else 3.0))
