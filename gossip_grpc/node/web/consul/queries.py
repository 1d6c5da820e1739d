"""A read of Consul's API, and the changes after which its result may differ."""

from collections.abc import AsyncGenerator, Awaitable, Callable
from typing import NamedTuple

from gossip_grpc.core.model.changes import RegisterUpdate
from gossip_grpc.errors import NotReadyError, Reason
from gossip_grpc.node.calls.caller import client_of
from gossip_grpc.node.response_budget import NoRoomError, Reservation, require_room
from gossip_grpc.node.watch.feeds import Interest
from gossip_grpc.node.web.consul.requests import ConsulRequest
from gossip_grpc.node.web.consul.results import Result

type Read = Callable[[], Awaitable[Result]]


class Query(NamedTuple):
    """A read, and what it depends on.

    Attributes:
        follow: yields once it follows the data, and then whenever the result may have changed, each time with the
            number of readers that such a change wakes. None if the query cannot block.
        read_locally: the same read without the voters, if `read` asks them.
    """

    read: Read
    follow: Callable[[], AsyncGenerator[int]] | None = None
    read_locally: Read | None = None


def check_synced(request: ConsulRequest, *, needs_majority: bool = False) -> None:
    """Raise NotReadyError if the node may lack data, because an empty result would erase routes and configuration."""
    state = request.node.sync_state
    if not state.has_synced:
        raise NotReadyError(f"the node {state.problem}, so its result may be incomplete; retry, or use another node")
    if needs_majority and not state.has_majority:
        raise NotReadyError("the node has no majority; use another node, or add ?stale to accept this node's view")


async def follow_keys(
    request: ConsulRequest, prefixes: tuple[str, ...] = (), keys: tuple[str, ...] = ()
) -> AsyncGenerator[int]:
    """Follow some stored keys, and the node's sync status. This takes one of `max_watchers`."""
    node, log = request.node, request.node.keys.log
    with node.keys.track_watcher(client_of(request.caller), Interest(RegisterUpdate, prefixes, keys)) as feed:
        while not log.closed:
            seen, status = log.number, node.sync_state.status
            yield feed.watchers
            node.keys.refresh(if_store_changed=True)
            is_same = log.can_resume(feed, seen) and not feed.count_after(seen) and status is node.sync_state.status
            if is_same and not log.closed:
                await log.waits.wait(feed)
    raise NotReadyError("the node is stopping; use another one", reason=Reason.STOPPING)


async def read_with_room(read: Read, reservation: Reservation) -> Result:
    """Read within the node's budget for responses. The result keeps its room until the reservation is released."""
    while True:
        reservation.bind_task(is_stream=False)
        try:
            return _with_room(await read())
        except NoRoomError:
            pass
        finally:
            reservation.unbind_task()
        await reservation.wait_for_room()


def _with_room(result: Result) -> Result:
    require_room(len(result.body))
    return result
