"""The tools of docs/consul-sessions.md, set up as that page says."""

import asyncio
import json
import os
import re
import sys
import tempfile
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from textwrap import dedent

from bench.peers import programs
from tests.consul.agents import plan_nodes
from tests.consul.databases import install_patroni
from tests.consul.patroni import NAMES, Site, report_failovers
from tests.consul.tools import expect, fetch, kill
from tests.support.networks import CLIENT_PORT, Network, eventually
from tests.support.ports import free_ports
from tests.support.releases import ROOT


def post(address, path, body):
    with closing(HTTPConnection(address, timeout=60)) as connection:
        connection.request("PUT", f"/v1/{path}", json.dumps(body))
        response = connection.getresponse()
        assert response.status == 200, response.read()
        return json.load(response)


async def test_only_an_unsealed_vault_is_listed_as_passing_and_a_standby_takes_over(tmp_path, tools):
    with plan_nodes(tmp_path).run() as nodes:
        first, second = servers = free_ports(2)
        *agents, reader = nodes.addresses.values()
        processes = []
        for address, agent in zip(servers, agents, strict=True):
            settings = {
                "storage": {"consul": {"address": agent, "path": "vault/"}},
                "listener": {"tcp": {"address": address, "tls_disable": True}},
                "api_addr": f"http://{address}",
                "disable_clustering": True,
                "disable_mlock": True,
            }
            (file := tmp_path / f"vault-{len(processes)}.json").write_text(json.dumps(settings))
            processes.append(await tools.start("vault", "server", f"-config={file}", agent=agent))

        def list_servers(query):
            status, text = fetch(reader, f"/v1/health/service/vault?{query}")
            return status == 200 and {f"127.0.0.1:{one['Service']['Port']}" for one in json.loads(text)}

        await expect(lambda: list_servers(""), {first, second})
        assert list_servers("passing") == set()
        keys = await asyncio.to_thread(post, first, "sys/init", {"secret_shares": 1, "secret_threshold": 1})
        await asyncio.to_thread(post, first, "sys/unseal", {"key": keys["keys"][0]})
        await expect(lambda: list_servers("passing&tag=active"), {first})
        assert list_servers("passing") == {first}
        await asyncio.to_thread(post, second, "sys/unseal", {"key": keys["keys"][0]})
        await expect(lambda: list_servers("passing&tag=standby"), {second})
        await kill(processes[0])
        await expect(lambda: list_servers("passing&tag=active"), {second})


async def start_consul(site, folder):
    """Start a server of real Consul on the first host, and return it with its HTTP address."""
    host = site.hosts[NAMES[0]]
    flags = "-dev", f"-bind={host.address}", f"-client={host.address}", "-http-port=8501", "-dns-port=-1"
    with (folder / "consul.log").open("wb") as log:
        process = await asyncio.create_subprocess_exec(
            *host.command(), programs.consul(), "agent", *flags, "-hcl=disable_update_check=true", stdout=log
        )
    return process, f"{host.address}:8501"


async def copy_keys(site, consul):
    """Run the manual's command."""
    page = (ROOT / "docs" / "consul-sessions.md").read_text()
    script = dedent(re.search(r"### Moving a running cluster.*?```sh\n(.*?)```", page, re.DOTALL)[1])
    variables = {
        "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
        "GOSSIP_ADDRESS": f"{site.hosts[NAMES[0]].address}:{CLIENT_PORT}",
        "GOSSIP_CLUSTER_KEY_FILE": site.nodes.cluster_key,
    }
    process = await asyncio.create_subprocess_exec("bash", "-c", script.replace("CONSUL:8500", consul), env=variables)
    assert await process.wait() == 0


async def move_patroni(site, consul):
    """Follow the manual, and return the primary, which must not have changed."""
    for database in site.databases.values():
        database.consul = {"host": consul}
        database.start()
    site.start_clients()

    async def has_replicas():
        await asyncio.sleep(1)
        primary = site.find_primary()
        state = primary and (await asyncio.to_thread(fetch, f"{site.hosts[primary].address}:8008", "/patroni"))[1]
        return bool(state) and state.count('"streaming"') == len(NAMES) - 1

    await eventually(has_replicas, lambda: "Patroni has not formed a cluster at Consul")
    primary = site.databases[site.find_primary()]
    await primary.control("pause", "--wait")
    await copy_keys(site, consul)
    for database in sorted(site.databases.values(), key=lambda one: one is not primary):
        await database.stop()
        database.consul = dict(site.consul)
        database.start()

    async def is_listed():
        roles = [one["Role"] for one in json.loads(await primary.control("list", "--format=json"))]
        return sorted(roles) == ["Leader", "Replica", "Replica"]

    await eventually(is_listed, lambda: "the members have not appeared at the new address")
    await primary.control("resume")
    return primary.name


async def test_a_running_patroni_cluster_moves_from_consul_without_a_failover():
    install_patroni()
    with tempfile.TemporaryDirectory(prefix="patroni-") as name, Network(has_cpu_shares=True) as network:
        (folder := Path(name)).chmod(0o755)
        site = Site(network, folder)
        process, consul = await start_consul(site, folder)
        try:
            await asyncio.gather(*map(site.start_node, NAMES))
            await site.nodes.wait_converged()
            primary = await move_patroni(site, consul)
            await kill(process)
            assert await site.settle() == primary
            assert len({(one.address, one.timeline) for one in site.list_writes()}) == 1
            await site.kill_database(primary, 45)
            assert await site.settle() != primary
            report_failovers(site)
        finally:
            await kill(process)
            await site.close()
