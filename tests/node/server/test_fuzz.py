"""A short run of the fuzzer that `make fuzz` runs at length."""

from itertools import cycle
from typing import Any

import pytest

from gossip_grpc.errors import LocalError
from gossip_grpc.node.server.servicers.keys import KeyValueServicer
from tests.node.server import fuzz


async def test_mutated_messages_do_no_harm() -> None:
    assert await fuzz.fuzz(1_500, seed=7, say=lambda _: None) == []


async def test_the_fuzzer_detects_an_applied_but_rejected_call_and_an_internal_error(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    right = KeyValueServicer.Put
    mistakes = cycle([LocalError("no"), KeyError("a bug")])

    async def put(self: Any, request: Any, context: object) -> Any:
        if not self._node.config.node_id.startswith("v") or request.key == "still":
            return await right(self, request, context)  # no mutated message
        self._node.engine.writes.put("k", "v", self._node.driver.now())
        raise next(mistakes)

    monkeypatch.setattr(KeyValueServicer, "Put", put)
    problems = await fuzz.fuzz(1_500, seed=7, say=lambda _: None)
    assert any("has changed the state" in problem for problem in problems)
    assert any("has failed by itself: KeyError" in problem for problem in problems)
