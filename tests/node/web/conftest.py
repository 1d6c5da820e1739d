"""The browser for the tests of the web UI."""

import os
import shutil
from collections.abc import AsyncIterator
from importlib.util import find_spec
from typing import Any

import pytest

from tests.conftest import IN_CI
from tests.support.processes import DEADLINE


@pytest.fixture
async def browser() -> AsyncIterator[Any]:
    """Debian's Chromium. Without it the test is skipped; in CI, where nothing may be skipped, it fails."""
    path = shutil.which("chromium")
    if path is None or find_spec("playwright") is None:
        assert not IN_CI, "chromium or playwright is missing, and CI=true does not allow a test to be skipped"
        pytest.skip("chromium or playwright is missing")
    from playwright.async_api import async_playwright  # noqa: PLC0415  it may be missing

    async with async_playwright() as playwright:
        # Chromium's own sandbox does not work for root.
        options = ["--no-sandbox"] if os.geteuid() == 0 else []
        started = await playwright.chromium.launch(executable_path=path, args=options)
        yield started
        await started.close()


@pytest.fixture
async def page(browser: Any) -> AsyncIterator[Any]:
    """A page of a laptop's size. A script error fails the test."""
    opened = await browser.new_page(viewport={"width": 1366, "height": 768})
    opened.set_default_timeout(DEADLINE * 1000)
    errors: list[str] = []
    opened.on("pageerror", lambda error: errors.append(str(error)))
    yield opened
    assert errors == []
