"""The template of docs/load-balancing.md, with a real Traefik."""

import sys
from contextlib import AsyncExitStack, closing
from http.client import HTTPConnection
from pathlib import Path

import pytest

from tests.integrations.test_xds_clients import CLI, ROOT, require_tools, run_program
from tests.support import processes
from tests.support.nodes import until
from tests.support.ports import free_ports
from tests.support.processes import DEADLINE

TEMPLATE = ROOT / "examples" / "integrations" / "traefik" / "routes.yml.j2"


def fetch_name(proxy: str, service: str) -> str:
    """Return the name of the instance that responds, or the failure."""
    try:
        with closing(HTTPConnection(proxy, timeout=DEADLINE)) as connection:
            connection.request("GET", "/name", headers={"Host": f"{service}.example.com"})
            response = connection.getresponse()
            return response.read().decode() if response.status == 200 else str(response.status)
    except OSError as error:
        return str(error)


@pytest.mark.long
async def test_traefik_routes_to_the_tagged_instances_and_drops_killed_ones(tmp_path: Path) -> None:
    require_tools("traefik")
    dynamic = tmp_path / "dynamic"
    dynamic.mkdir()
    proxy, *backends = free_ports(3)
    ports = [address.rpartition(":")[2] for address in backends]

    async def wait_for_responses(*expected: str) -> None:
        await until(lambda: {fetch_name(proxy, "web") for _ in range(6)} == set(expected))

    async with AsyncExitStack() as stack:
        start = stack.enter_async_context
        [node] = await start(processes.cluster(1))
        async with node.client() as client:
            await client.renew("private", int(ports[0]), ttl=3_600)
        env = {"GOSSIP_ADDRESS": node.client_address}
        await start(run_program(*CLI, "template", str(TEMPLATE), str(dynamic / "routes.yml"), **env))
        traefik = "traefik", "--global.checkNewVersion=false", "--providers.providersThrottleDuration=100ms"
        await start(
            run_program(*traefik, f"--entrypoints.web.address={proxy}", f"--providers.file.directory={dynamic}")
        )
        instances = []
        for name, port in zip("ab", ports, strict=True):
            (tmp_path / name).mkdir()
            (tmp_path / name / "name").write_text(name)
            register = *CLI, "service", "register", "web", port, "--tag", "traefik", "--check", "tcp://"
            serve = sys.executable, "-m", "http.server", port, "-b", "127.0.0.1", "-d", str(tmp_path / name)
            instances.append(await start(run_program(*register, "--", *serve, **env)))
        await wait_for_responses("a", "b")
        assert fetch_name(proxy, "private") == "404"

        instances[0].process.kill()
        await wait_for_responses("b")
        instances[1].process.kill()
        await wait_for_responses("404")


def test_the_page_shows_the_template_that_is_tested() -> None:
    assert f"```jinja\n{TEMPLATE.read_text()}```" in (ROOT / "docs" / "load-balancing.md").read_text()
