"""Builds and visits the example services of examples/clients."""

import asyncio
import functools
import http.client
import os
import re
import subprocess
import sys
from contextlib import AsyncExitStack, closing
from pathlib import Path

import pytest

from gossip_grpc import Node
from tests.support.networks import eventually
from tests.support.nodes import config
from tests.support.processes import DEADLINE

ROOT = Path(__file__).parents[2]
EXAMPLES = ROOT / "examples/clients"
BUILD_TIMEOUT = 900
COMMANDS = {"typescript": "node dist/shop.js", "java": "java -jar target/shop.jar", "rust": "target/debug/shop"}


def run_build(directory, *command):
    subprocess.run(command, cwd=directory, check=True, timeout=BUILD_TIMEOUT)


def is_newer(output, *inputs):
    return output.exists() and all(path.stat().st_mtime <= output.stat().st_mtime for path in inputs)


@functools.cache
def build_java_library():
    """Install the library in Maven's repository. Maven would compile it again after `make lint-clients`."""
    directory = ROOT / "clients/java"
    inputs = [directory / "pom.xml", *(directory / "src").rglob("*"), *(ROOT / "proto").rglob("*.proto")]
    is_built = any(is_newer(jar, *inputs) for jar in directory.glob("target/*.jar"))
    goals = ["--quiet", "jar:jar", "install:install"] if is_built else ["-Plint", "install"]  # --quiet hides warnings
    run_build(directory, "mvn", "--batch-mode", "--no-transfer-progress", *goals)


@functools.cache
def build_typescript_library():
    """Build the library, which checks its types, and return its directory."""
    directory = ROOT / "clients/typescript"
    if not is_newer(directory / "node_modules/.package-lock.json", directory / "package-lock.json"):
        run_build(directory, "npm", "ci", "--silent", "--prefer-offline")
    run_build(directory, "npm", "run", "--silent", "build")
    return directory


@functools.cache
def build_example(language):
    """Build an example and its library as the README says, and return the example's directory."""
    directory = EXAMPLES / language
    if language == "typescript":
        build_typescript_library()
        run_build(directory, "npm", "ci", "--silent", "--prefer-offline")
        run_build(directory, "npm", "run", "--silent", "build")
    elif language == "java":
        build_java_library()
        run_build(directory, "mvn", "--batch-mode", "--quiet", "package")
    else:
        run_build(directory, sys.executable, "-m", "gossip_grpc", "proto", "proto")
        run_build(directory, "cargo", "build", "--locked", "--quiet", "--bins", "--examples")
    return directory


def list_tls_variables(cluster_key):
    """Return the environment of a client with the certificate that lies beside a cluster key."""
    files = {"CA": "ca.crt", "CERT": "client.crt", "KEY": "client.key"}
    paths = {f"GOSSIP_TLS_{name}": str(cluster_key.with_name(file)) for name, file in files.items()}
    return paths | {"GOSSIP_TLS_NAME": "gossip-grpc"}


def visit_shop(address, path="/"):
    """Return the banner and the peers' IP addresses on a shop's page. Raises OSError if the visit fails."""
    with closing(http.client.HTTPConnection(address, 8080, timeout=120)) as connection:
        connection.request("GET", path)
        text = connection.getresponse().read().decode()
    page = re.fullmatch(r"banner=(.*) peers=(.*)\n", text)
    if page is None:
        raise OSError(f"{address}: {text}")
    return page[1], set(re.findall(r"([\d.]+):8080", page[2]))


async def check_shop(language, cluster_key, *rights, directory=None):
    """Run a shop with the README's token. It must have its flags when it registers, and fail fast in an outage."""
    directory = directory or build_example(language)
    [command] = re.findall(r"^\$ gossip-grpc (token new .*)", (EXAMPLES / "README.md").read_text(), re.MULTILINE)
    command = [sys.executable, "-m", "gossip_grpc", *command.split(), *rights]
    token = await asyncio.to_thread(subprocess.check_output, command, cwd=cluster_key.parent, text=True)
    cluster_key.with_name("client.key").unlink()
    host = f"127.0.91.{list(COMMANDS).index(language) + 1}"
    env = {"TLS_DIR": str(cluster_key.parent), "GOSSIP_TLS_CA": str(cluster_key.with_name("ca.crt"))}
    env |= {"GOSSIP_TOKEN": token.strip(), "GOSSIP_ZONE": "east", "POD_IP": host}
    settings = config(cluster_key_file=str(cluster_key), access_file=str(cluster_key.with_name("access.toml")))
    async with AsyncExitStack() as stack:
        node = await stack.enter_async_context(Node(settings))
        await node.kv.put_many({f"flags/{number}": "" for number in range(2000)} | {"flags/banner": "sale"})
        env["GOSSIP_ADDRESS"] = node.client_address
        shop = await asyncio.create_subprocess_exec(*COMMANDS[language].split(), cwd=directory, env=os.environ | env)
        stack.push_async_callback(shop.wait)
        stack.callback(shop.kill)
        async with node.watch_service("shop") as watch:
            while not (found := await watch.read(DEADLINE)):
                pass
        assert (found[0].zone, (await asyncio.to_thread(visit_shop, host, "/first"))[0]) == ("east", "sale")
        assert await node.counter.get("visits") == 1

        async def lists_itself():
            return await asyncio.to_thread(visit_shop, host, "/second") == ("sale", {host})

        await eventually(lists_itself, lambda: "the shop is not among its peers")
        assert (await node.kv.get("shop/last-visits")).value.split()[-1] == "/second"
        await node.stop()
        async with asyncio.timeout(45):  # a visit that kept retrying would take 60 s
            with pytest.raises(OSError, match=host):
                await asyncio.to_thread(visit_shop, host)
