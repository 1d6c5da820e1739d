from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from tests.consul.tools import Tools


@pytest.fixture
async def tools(tmp_path: Path) -> AsyncIterator[Tools]:
    async with AsyncExitStack() as stack:
        yield Tools(tmp_path, stack)
