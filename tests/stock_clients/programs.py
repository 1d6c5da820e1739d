"""The examples that use a client library, and the TypeScript library's own tests. `make clients` runs this file."""

import json
import re
import subprocess

import pytest

from gossip_grpc import __version__, testing
from tests.stock_clients.contract_programs import LANGUAGES
from tests.stock_clients.shops import BUILD_TIMEOUT, EXAMPLES, ROOT, build_typescript_library, check_shop
from tests.support.processes import DEADLINE

SOURCES = {"typescript": "src/shop.ts", "java": "src/main/java/Shop.java"}


@pytest.fixture
def _node(monkeypatch):
    with testing.cluster(1) as [node]:
        monkeypatch.setenv("GOSSIP_ADDRESS", node.client_address)
        yield


@pytest.mark.usefixtures("_node")
def test_the_go_recipes_pass_their_tests():
    subprocess.run(["go", "test", "-count=1"], cwd=EXAMPLES / "go", check=True, timeout=BUILD_TIMEOUT)


@pytest.mark.usefixtures("_node")
def test_the_typescript_library_passes_its_tests():
    library = build_typescript_library()
    for tests in sorted(library.glob("test/*.test.mjs")):
        subprocess.run(["node", "--expose-gc", tests], cwd=library, check=True, timeout=DEADLINE)
    assert json.loads((library / "package.json").read_text())["version"] == __version__, "see docs/releasing.md"


@pytest.mark.parametrize("directory", [ROOT / "clients/java", EXAMPLES / "java"], ids=["library", "example"])
def test_the_java_library_has_the_version_of_the_package(directory):
    [version] = re.findall(r"gossip-grpc-client</artifactId>\s*<version>(.*)<", (directory / "pom.xml").read_text())
    assert version == __version__, "see docs/releasing.md"


@pytest.mark.parametrize("language", [language for language in LANGUAGES if language in SOURCES])
async def test_a_shop_of_forty_lines_serves_with_a_token_and_fails_fast_in_an_outage(language, cluster_key):
    assert len((EXAMPLES / language / SOURCES[language]).read_text().splitlines()) <= 40
    await check_shop(language, cluster_key)
