"""Runs the programs that talk to Consul's API, and reads what they make of its answers."""

import asyncio
import json
import os
import sys
from collections.abc import Callable
from contextlib import AsyncExitStack, closing, suppress
from http.client import HTTPConnection, HTTPException
from pathlib import Path

from tests.support.ports import closed_port
from tests.support.releases import ROOT

INSTALLED = ROOT / ".tools" / "consul"

WAIT_TIMEOUT = 90.0

_TEMPLATE = '{{range service "%s"}}{{.Port}} {{end}}|{{keyOrDefault "shop/banner" ""}}'


def fetch(address: str, path: str, **headers: str) -> tuple[int, str]:
    """Return the status and the body of a GET. The status is 0 if there was no response."""
    with closing(HTTPConnection(address, timeout=10)) as connection:
        try:
            connection.request("GET", path, headers=headers)
            response = connection.getresponse()
            return response.status, response.read().decode()
        except (OSError, HTTPException) as error:
            return 0, repr(error)


async def expect(read: Callable[[], object], wanted: object) -> None:
    """Poll another process until it shows something."""
    found = None
    with suppress(TimeoutError):
        async with asyncio.timeout(WAIT_TIMEOUT):
            while (found := await asyncio.to_thread(read)) != wanted:  # noqa: ASYNC110  it has no events
                await asyncio.sleep(0.2)
    assert found == wanted


class Tools:
    """Starts programs with their logs in a folder, and kills them at the end.

    Attributes:
        variables: the environment that Consul's libraries read, such as a token and a CA.
    """

    def __init__(self, folder: Path, stack: AsyncExitStack) -> None:
        self.variables: dict[str, str] = {}
        self._folder = folder
        self._stack = stack

    async def start(self, program: str, *arguments: str, agent: str) -> asyncio.subprocess.Process:
        """Start a program that finds its agent in CONSUL_HTTP_ADDR."""
        installed = INSTALLED / "bin" / program
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("CONSUL_")}
        own = {"CONSUL_HTTP_ADDR": agent, "CHECKPOINT_DISABLE": "1", "PYTHONPATH": str(INSTALLED / "python")}
        with (self._folder / f"{Path(program).name}.log").open("ab") as log:
            process = await asyncio.create_subprocess_exec(
                *(installed if installed.exists() else program, *arguments),
                stdin=asyncio.subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=self._folder,
                env=inherited | own | self.variables,
            )
        self._stack.push_async_callback(kill, process)
        return process

    async def run_consul(self, *arguments: str, agent: str) -> tuple[int, str]:
        """Run the `consul` command, and return its exit code and its output."""
        (log := self._folder / "consul.log").write_text("")
        return await (await self.start("consul", *arguments, agent=agent)).wait(), log.read_text().strip()

    async def start_service(self, name: str, agent: str, *, is_python: bool = False) -> int:
        """Start an instance that registers itself, and return its port. Traefik routes the host NAME.test to it."""
        port = closed_port().rpartition(":")[2]
        tags = "metrics", "traefik.enable=true", f"traefik.http.routers.{name}.rule=Host(`{name}.test`)"
        program = (sys.executable, str(Path(__file__).with_name("service.py"))) if is_python else ("shop-service",)
        await self.start(*program, name, port, *tags, agent=agent)
        return int(port)

    async def start_template(self, service: str, agent: str) -> Callable[[], tuple[set[int], str] | None]:
        """Start consul-template. The result reads its file: the ports of a service, and the banner."""
        name = closed_port().rpartition(":")[2]
        (self._folder / f"{name}.in").write_text(_TEMPLATE % service)
        await self.start(
            "consul-template",
            f"-template={name}.in:{name}",
            "-consul-retry-max-backoff=5s",
            "-consul-retry-attempts=0",
            agent=agent,
        )

        def read() -> tuple[set[int], str] | None:
            if not (output := self._folder / name).exists():
                return None
            ports, _, banner = output.read_text().partition("|")
            return set(map(int, ports.split())), banner

        return read

    async def start_traefik(self, agent: str, *settings: str) -> str:
        """Start Traefik with the catalog provider, and return its address."""
        address, provider = closed_port(), (f"endpoint.address={agent}", "watch=true", "exposedbydefault=false")
        flags = "--global.checknewversion=false", "--global.sendanonymoususage=false"
        options = (f"--providers.consulcatalog.{one}" for one in (*provider, *settings))
        await self.start("traefik", *flags, f"--entrypoints.web.address={address}", *options, agent=agent)
        return address

    async def start_prometheus(self, agent: str, **settings: object) -> Callable[[], set[int] | None]:
        """Start Prometheus. The result reads the ports of the targets that it has scraped."""
        address, discovery = closed_port(), {"server": agent, "tags": ["metrics"], "refresh_interval": "1s", **settings}
        job = {"job_name": "shop", "scrape_interval": "1s", "consul_sd_configs": [discovery]}
        (self._folder / "prometheus.yml").write_text(json.dumps({"scrape_configs": [job]}))
        await self.start("prometheus", f"--web.listen-address={address}", agent=agent)

        def read() -> set[int] | None:
            status, text = fetch(address, "/api/v1/targets?state=active")
            targets = json.loads(text)["data"]["activeTargets"] if status == 200 else []
            return {int(one["labels"]["instance"].rpartition(":")[2]) for one in targets if one["health"] == "up"}

        return read


async def kill(process: asyncio.subprocess.Process) -> None:
    with suppress(ProcessLookupError):
        process.kill()
    await process.wait()


def list_responses(traefik: str, service: str) -> set[str]:
    """Return the different responses of a service behind Traefik."""
    return {fetch(traefik, "/", host=f"{service}.test")[1] for _ in range(6)}
