"""The mirrors of all languages show the same for the same events."""

import asyncio
import json
from contextlib import suppress
from pathlib import Path

import pytest
from google.protobuf.json_format import ParseDict

from gossip_grpc import UnavailableError
from gossip_grpc.client.streaming.mirrors import AsyncMirror
from gossip_grpc.gen.gossip.v1.kv_pb2 import KeyValueServiceWatchResponse
from tests.support.nodes import until

CASES = json.loads((Path(__file__).parents[2] / "go/gossip/testdata/mirror.json").read_text())


@pytest.mark.parametrize("steps", CASES.values(), ids=CASES)
async def test_a_mirror_shows_what_those_of_the_other_languages_show(steps):
    shown = []

    class Recording:
        async def stream(self, watch):
            for step in steps:
                yield watch.read(ParseDict(step["event"], KeyValueServiceWatchResponse()))
                shown.append("stale" if mirror.problem else "current")
                with suppress(UnavailableError):  # it is not loaded
                    shown[-1] = " ".join([shown[-1], *sorted(map("=".join, mirror.items()))])
            await asyncio.Future()

    async with (mirror := AsyncMirror(Recording(), "", None)):
        await until(lambda: len(shown) == len(steps))
    assert shown == [step["shows"] for step in steps]
