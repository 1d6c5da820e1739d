"""Derives the status of the members beyond a lost link from the site map, so that no node has to accuse each of them.

This concerns the `unprobed` sites of the map (sites.py). Each node takes their members through these states by itself:

| state       | event                                                                            | next state  |
| ----------- | -------------------------------------------------------------------------------- | ----------- |
| `WAITING`   | no bridge has replaced the lost ones within the timeout                          | `CUT_OFF`   |
| `WAITING`   | the site is connected again, or is probed                                        | none        |
| `CUT_OFF`   | the same, and the member is not dead yet                                         | none        |
| `CUT_OFF`   | the site is connected again, and the member is dead                              | `RETURNING` |
| `RETURNING` | a record about the member, an accusation of this node, or the timeout            | none        |
| `RETURNING` | the site is lost again                                                           | `CUT_OFF`   |

A `WAITING` member keeps its status. In the other two states it counts as accused (status.py).

When a link returns, the local map is as old as the outage, and shows all other sites as connected. So a `RETURNING`
member stays dead until the accusations of the other side have arrived, as the one against this node shows. Otherwise
a member that is still offline would come back to life, and then die again.
"""

from collections.abc import Callable, Container
from enum import Enum, auto
from typing import NamedTuple

from gossip_grpc.core.members.sites import SiteMap
from gossip_grpc.core.members.status import NEVER


class RouteState(Enum):
    """The state of the route to a member; see the table in the module docstring."""

    WAITING = auto()
    CUT_OFF = auto()
    RETURNING = auto()


class _LostRoute(NamedTuple):
    state: RouteState
    lost_at: float
    due: float = NEVER  # when the state times out


class LostRoutes:
    """The members to which the local node has lost its route.

    Args:
        is_dead: whether a member is DEAD in the local view.
        find_earlier_loss: when the route to a member was lost, if that was before this node saw the member alive.

    Attributes:
        cut_off: the members that count as accused. Do not modify it.
        deadline: the time at which `update` must be called next.
    """

    def __init__(
        self, is_dead: Callable[[str], bool], find_earlier_loss: Callable[[SiteMap, str], float | None]
    ) -> None:
        self.cut_off: set[str] = set()
        self.deadline = NEVER
        self._is_dead = is_dead
        self._find_earlier_loss = find_earlier_loss
        self._routes: dict[str, _LostRoute] = {}
        self._informed_until = -NEVER

    def get_loss_time(self, name: str) -> float:
        """When the route to a member of `cut_off` was lost."""
        return self._routes[name].lost_at

    def trust_map(self, until: float) -> None:
        """The accusations of the other side have arrived, so members whose route returns until then need not wait."""
        self._informed_until = until

    def discount_local_pause(self, seconds: float) -> None:
        """Extend the timeouts by a local pause, during which no record could be received."""
        self._routes = {name: route._replace(due=route.due + seconds) for name, route in self._routes.items()}

    def update(self, sites: SiteMap | None, changed: Container[str], now: float, due: float) -> set[str]:
        """Make the transitions that are due. Returns the members that have entered or left `cut_off`.

        Args:
            sites: the current site map.
            changed: the members with a new member record or accusation.
            now: the time on the monotonic clock.
            due: the end of a timeout that starts now. Infinite if this node cannot judge others yet.
        """
        routes = {}
        if sites is not None:
            for name in self._routes.keys() | {name for site in sites.unprobed for name in sites.members[site]}:
                if sites.is_present(name) and (route := self._advance_route(sites, name, changed, now, due)):
                    routes[name] = route
        before, self._routes = self.cut_off, routes
        self.cut_off = {name for name, route in routes.items() if route.state is not RouteState.WAITING}
        self.deadline = min((route.due for route in routes.values()), default=NEVER)
        return before ^ self.cut_off

    def _advance_route(
        self, sites: SiteMap, name: str, changed: Container[str], now: float, due: float
    ) -> _LostRoute | None:
        route, site = self._routes.get(name), sites.site_of(name)
        if route is None:
            if (lost_at := self._find_earlier_loss(sites, name)) is not None:
                return _LostRoute(RouteState.CUT_OFF, lost_at)
            route = _LostRoute(RouteState.WAITING, now)
        if route.state is RouteState.WAITING:
            if site not in sites.unprobed:
                return None
            return _start_timeout(route, due) if now < route.due else _cut_off(route)
        if site in sites.unprobed:
            return _cut_off(route)
        if not self._is_dead(name):
            return None
        if site not in sites.connected:
            return _cut_off(route)
        if name in changed or now <= self._informed_until or now >= route.due:
            return None
        return _start_timeout(route._replace(state=RouteState.RETURNING), due)


def _start_timeout(route: _LostRoute, due: float) -> _LostRoute:
    return route._replace(due=due) if route.due == NEVER else route


def _cut_off(route: _LostRoute) -> _LostRoute:
    return _LostRoute(RouteState.CUT_OFF, route.lost_at)
