"""Builds and visits the example services of examples/clients."""

import functools
import http.client
import re
import subprocess
import sys
from contextlib import closing
from pathlib import Path

EXAMPLES = Path(__file__).parents[2] / "examples/clients"
BUILD_TIMEOUT = 900
BUILDS = {
    "typescript": ("npm ci --silent", "npm run --silent build"),
    "java": ("mvn --batch-mode --quiet package",),
    "rust": ("cargo build --locked --quiet --bins --examples",),
}


@functools.cache
def build_example(language):
    """Build an example as its README says, and return its directory."""
    directory = EXAMPLES / language
    for command in ([sys.executable, "-m", "gossip_grpc", "proto", "proto"], *map(str.split, BUILDS[language])):
        subprocess.run(command, cwd=directory, check=True, timeout=BUILD_TIMEOUT)
    return directory


def visit_shop(address):
    """Return the banner and the peers' IP addresses on a shop's page. Raises OSError if the visit fails."""
    with closing(http.client.HTTPConnection(address, 8080, timeout=120)) as connection:
        connection.request("GET", "/")
        text = connection.getresponse().read().decode()
    page = re.fullmatch(r"banner=(.*) peers=(.*)\n", text)
    if page is None:
        raise OSError(f"{address}: {text}")
    return page[1], set(re.findall(r"([\d.]+):8080", page[2]))
