"""The session token of a reset or a removal that may find its work already done."""

from collections.abc import Callable, Sequence
from typing import Any

from google.protobuf.message import Message

from gossip_grpc.common.session_tokens import MAX_ENTRIES
from gossip_grpc.core.model.records import Dot, Origin
from gossip_grpc.gen.gossip.v1 import common_pb2
from gossip_grpc.node.server.running_node import RunningNode
from gossip_grpc.node.wire import common


async def write_removal[M: Message](
    node: RunningNode, request: Any, context: Any, write: Callable[[float], tuple[M, Sequence[Dot]]]
) -> M:
    """Like `RunningNode.write`, for a write that also returns the dots of the earlier removals.

    Programs read from `dots` whether the call has written. So a call that has not covers the earlier removals in
    `complete`. That is impossible for a removal above a gap, because no node could ever satisfy such a token.
    """
    earlier: set[Dot] = set()

    def remove(now: float) -> tuple[M, Sequence[Dot]]:
        store = node.engine.store
        last_write = store.coverage.highest_sequence(store.origin)
        response, dots = write(now)
        if store.coverage.highest_sequence(store.origin) == last_write:
            earlier.update(dot for dot in dots if dot.sequence <= store.coverage.sequence(dot.origin))
        return response, [dot for dot in dots if dot not in earlier] if earlier else dots

    response = await node.write(request, context, remove)
    if earlier:
        ends = common_pb2.Session()
        common.fill_session(ends, [Dot(*end) for end in dict(sorted(earlier)).items()], 0)
        session = response.session  # type: ignore[attr-defined]  # all responses to writes have one
        session.complete.extend(ends.dots)
        session.clock = node.engine.store.clock.time
    return response


async def write_batch_removal[M: Message](
    node: RunningNode, request: Any, context: Any, write: Callable[[float], tuple[M, Sequence[Dot]]]
) -> M:
    """Like `write_removal`, for many keys. The last removal of each origin stands for its earlier ones."""
    above_gaps: list[Dot] = []

    def remove(now: float) -> tuple[M, Sequence[Dot]]:
        response, dots = write(now)
        store = node.engine.store
        ends: dict[Origin, Dot] = {}
        for dot in sorted(dots):
            # An old tombstone can stand for its writer's earlier writes only if this node has all of those.
            if dot.origin == store.origin or dot.sequence <= store.coverage.sequence(dot.origin):
                ends[dot.origin] = dot
            else:
                above_gaps.append(dot)
        return response, list(ends.values())

    response = await node.write(request, context, remove)
    session = response.session  # type: ignore[attr-defined]  # all responses to writes have one
    cover_earlier_writes(session)
    common.fill_session(session, above_gaps[-MAX_ENTRIES:], session.clock)
    return response


def cover_earlier_writes(session: common_pb2.Session) -> None:
    """Let the dot of a batch's last write stand for all of this node's writes up to it, which keeps the token small."""
    session.complete.extend(session.dots)
    del session.dots[:]
