from collections.abc import Iterator

import pytest

from tests.consul.agents import Cluster, plan_consul
from tests.consul.sequences.targets import Targets

SHORT_RUN = range(6)
"""These seeds have every kind of step, which `harness.py` checks."""


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if "seed" in metafunc.fixturenames:
        metafunc.parametrize("seed", metafunc.config.getoption("--seeds") or SHORT_RUN)


@pytest.fixture(scope="module")
def consul(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with plan_consul(tmp_path_factory.mktemp("consul")).run() as cluster:
        yield cluster


@pytest.fixture(scope="module")
def targets() -> Iterator[Targets]:
    with Targets().run() as running:
        yield running
