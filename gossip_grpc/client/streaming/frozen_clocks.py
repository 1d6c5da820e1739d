"""A sleep that also ends in an application's tests, which may freeze the clocks."""

import asyncio
import time


async def sleep_unless_frozen(seconds: float) -> None:
    """Sleep, or only yield if the clocks are frozen, because no timer of the event loop would fire."""
    before = time.perf_counter()
    await asyncio.sleep(0)
    if time.perf_counter() != before:
        await asyncio.sleep(seconds)
