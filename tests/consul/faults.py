"""Consul's tools use secured nodes on other hosts, through a partition and a restart."""

import asyncio
import json
import ssl
from contextlib import closing
from functools import partial
from http.client import HTTPSConnection

from click.testing import CliRunner

from gossip_grpc.cli.root import root
from gossip_grpc.process.security.access import Role, format_entry, new_token
from gossip_grpc.process.security.cluster_key import new_key
from tests.consul.tools import expect, list_responses
from tests.support.networks import Cluster, eventually

NAME = "gossip-grpc"
"""The name in a certificate from the cluster key."""


def read_stale_catalog(agent, ca, token):
    context = ssl.create_default_context(cafile=ca)
    context.check_hostname = False
    with closing(HTTPSConnection(agent, context=context, timeout=10)) as connection:
        connection.request("GET", "/v1/catalog/services?stale", headers={"x-consul-token": token})
        return json.load(connection.getresponse())


async def test_the_tools_keep_their_state_in_a_minority_and_catch_up(network, tools, tmp_path):
    (key := tmp_path / "cluster.key").touch(0o600)
    key.write_text(new_key())
    (ca := tmp_path / "ca.crt").write_text(
        CliRunner().invoke(root, ["key", "ca", "--cluster-key-file", str(key)]).stdout
    )
    reader, writer, access = new_token(), new_token(), tmp_path / "access.toml"
    access.write_text(format_entry("tools", reader, Role.READ, {}) + format_entry("shop", writer, Role.WRITE, {}))
    hosts = {f"n{number}": network.add() for number in range(3)}
    home, _, remote = (f"{host.address}:8500" for host in hosts.values())
    nodes = Cluster(network, [host.peer_address for host in hosts.values()], str(key))

    async def start(name):
        flags = f"--http-listen={hosts[name].address}:8500", f"--data-dir={tmp_path / name}", f"--access-file={access}"
        await nodes.start(name, hosts[name], *flags, "--initial-voters=n0,n1,n2")

    async def run_until(agent, wanted, *arguments):
        outputs = []

        async def has_output():
            outputs.append((await tools.run_consul(*arguments, agent=agent))[1])
            return wanted(outputs[-1])

        await eventually(has_output, lambda: outputs[-1])

    async def expect_state(ports, banner):
        await expect(read_file, (ports, banner))
        await expect(partial(list_responses, traefik, "web"), {f"{port} {banner}" for port in ports})
        await expect(read_targets, ports)

    try:
        await asyncio.gather(*map(start, hosts))
        await nodes.wait_converged()
        own_host = f"{hosts['n0'].address.rpartition('.')[0]}.1"
        secure = {"CONSUL_HTTP_SSL": "true", "CONSUL_CACERT": str(ca), "CONSUL_TLS_SERVER_NAME": NAME}
        for variables in ({"CONSUL_HTTP_TOKEN": writer}, secure, secure | {"CONSUL_HTTP_TOKEN": reader}):
            tools.variables = variables
            await run_until(home, lambda output: "403" in output, "kv", "put", "shop/banner", "forged")
        read_file = await tools.start_template("web", remote)
        traefik = await tools.start_traefik(remote, "endpoint.scheme=https", f"endpoint.token={reader}")
        read_targets = await tools.start_prometheus(
            remote, scheme="https", token=reader, tls_config={"ca_file": str(ca), "server_name": NAME}
        )
        tools.variables = secure | {"CONSUL_HTTP_TOKEN": writer, "SHOP_HOST": own_host}
        await run_until(home, lambda output: "Success" in output, "kv", "put", "shop/banner", "sale")
        ports = {await tools.start_service("web", home)}
        await expect_state(ports, "sale")

        network.split([hosts["n2"]], [hosts["n0"], hosts["n1"]])
        await run_until(home, lambda output: "Success" in output, "kv", "put", "shop/banner", "open")
        await expect(partial(read_stale_catalog, remote, ca, reader), {})  # after the failover grace
        assert "500" in (await tools.run_consul("kv", "get", "shop/banner", agent=remote))[1]
        assert read_file() == (ports, "sale")
        assert await asyncio.to_thread(list_responses, traefik, "web") == {f"{port} open" for port in ports}
        network.heal()
        await expect_state(ports, "open")

        await asyncio.gather(nodes.kill("n0"), nodes.kill("n2"))
        await asyncio.gather(start("n0"), start("n2"))
        await run_until(home, lambda output: "Success" in output, "kv", "put", "shop/banner", "back")
        ports.add(await tools.start_service("web", home))  # the first one does not register again
        await expect_state(ports, "back")
    finally:
        await nodes.close()
