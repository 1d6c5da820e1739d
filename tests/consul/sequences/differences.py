"""Finds every difference between two responses. It tolerates none; `tolerances.py` decides that."""

import json
from collections.abc import Iterator
from typing import Any, NamedTuple

from tests.consul.agents import Response

ABSENT: Any = ...
"""Stands for a field or an element that only the other side has."""

ORDER, STATUS, INDEX = "(order)", "(status)", "(X-Consul-Index)"
"""The places of what is no field of the body."""


class Difference(NamedTuple):
    """A place where two responses differ.

    Attributes:
        member: where the request went.
        request: its method and path.
        place: the fields that lead there. An element of a list is named by its identity, such as `n0/web`.
        theirs: Consul's value.
        ours: the other cluster's value.
        parent: Consul's document that has the place, or its whole response for the status, the index or the body.
    """

    member: str
    request: str
    place: tuple[str, ...]
    theirs: Any
    ours: Any
    parent: Any

    @property
    def field(self) -> str:
        return self.place[-1] if self.place else ""

    def __str__(self) -> str:
        theirs, ours = ("nothing" if one is ABSENT else json.dumps(one)[:300] for one in (self.theirs, self.ours))
        return f"{self.member}: {' > '.join((self.request, *self.place))}: Consul has {theirs}, and we have {ours}"


def compare_responses(member: str, request: str, theirs: Response, ours: Response) -> Iterator[Difference]:
    if theirs.status != ours.status:
        yield Difference(member, request, (STATUS,), theirs[:2], ours[:2], theirs)
        return
    if theirs.index_header and not ours.index_header:
        yield Difference(member, request, (INDEX,), theirs.index_header, ABSENT, theirs)
    for found in _compare((), theirs.body, ours.body, theirs):
        yield Difference(member, request, *found)


def _compare(place: tuple[str, ...], theirs: Any, ours: Any, parent: Any) -> Iterator[tuple[Any, ...]]:
    if isinstance(theirs, list) and isinstance(ours, list):
        theirs, ours = _name_elements(theirs), _name_elements(ours)
        orders = [name for name in theirs if name in ours], [name for name in ours if name in theirs]
        if orders[0] != orders[1]:
            yield (*place, ORDER), *orders, theirs
    if isinstance(theirs, dict) and isinstance(ours, dict):
        for name in theirs | ours:
            yield from _compare((*place, name), theirs.get(name, ABSENT), ours.get(name, ABSENT), theirs)
    elif theirs != ours or type(theirs) is not type(ours):
        yield place, theirs, ours, parent


def _name_elements(elements: list[Any]) -> dict[str, Any]:
    named = {}
    for element in elements:
        name = _identify(element)
        while name in named:
            name += " again"
        named[name] = element
    return named


def _identify(element: Any) -> str:
    match element:
        case (
            {"Node": {"Node": node}, "Service": {"ID": name}}
            | {"Node": node, "CheckID": name}
            | {"Node": node, "ServiceID": name}
        ):
            return f"{node}/{name}"
        case (
            {"Behavior": _, "ID": name}
            | {"Service": {"ID": name}}
            | {"Node": name}
            | {"Key": name}
            | {"KV": {"Key": name}}
            | {"OpIndex": name}
        ):
            return str(name)
    return str(element)
