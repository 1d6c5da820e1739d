"""Gives each view a name that no other view has, and that is the same in every process.

A dotted path is not enough: lambdas, factories, partials and `as_view(...)` make many views with one path. Those get a
suffix.

| the view is decorated | its suffix |
| --- | --- |
| during an import | the importing module, and the view's number among those with its path there |
| during a request | the code that created it, and the number of the URL's view among those with its path |

No suffix contains data of a request, since a client could then choose a fresh limit.
"""

import inspect
import sys
from collections.abc import Callable, Hashable, Iterator, Mapping
from functools import lru_cache, partial
from types import FrameType
from typing import Any, NamedTuple

from django.http import HttpRequest
from django.urls import get_resolver

MAX_NUMBERED_VIEWS = 10_000
"""Further views with one path share a number."""

_numbered_views: dict[str, dict[Hashable, tuple[int, object]]] = {}  # holds each view, so that no `id` is reused


class _ViewIdentity(NamedTuple):
    """Equal for the same view, within one process.

    Attributes:
        target: the `id` of the function, the class or the instance.
        arguments: what `partial` or `as_view` has bound.
    """

    path: str
    target: int
    arguments: tuple[Hashable, ...] = ()


def find_dotted_path(view: Any) -> str:
    """Return the dotted path of a view or another callable."""
    if view_class := _find_class(view):
        # A generic view serves several pages. Only text is certain to look the same in every process.
        options = getattr(view, "view_initkwargs", {}).values()
        return ":".join([find_dotted_path(view_class), *(one for one in options if isinstance(one, str))])
    view = unwrap_view(view)
    if inspect.ismethod(view):  # many classes may inherit it, such as `dispatch`
        return f"{find_dotted_path(view.__self__)}.{view.__name__}"
    return f"{view.__module__}.{getattr(view, '__name__', type(view).__name__)}"


def unwrap_view(view: Any) -> Any:
    """Return the function or bound method behind decorators and partials, such as those of `method_decorator`."""
    return list(_iter_layers(view))[-1]


def name_view(view: Any, caller: FrameType | None) -> Callable[[HttpRequest], str]:
    """Return a function that names a view, which the code in the frame `caller` is decorating now."""
    module, call_sites = _trace_creation(caller)
    if module is not None:
        name = _name_imported_view(view, module)
        return lambda _: name
    path, inner = find_dotted_path(view), unwrap_view(view)
    if inspect.ismethod(inner):  # `method_decorator` decorates the method of a new instance for each request
        kind = type(inner.__self__)
        path += "" if kind.__qualname__ == kind.__name__ else f"@{kind.__qualname__}"
        return lambda request: (
            path + (_number_route(request) if _find_match(request) else _number(path, id(kind), kind))
        )
    if _is_top_level(view) and not _identify(view).arguments:
        return lambda _: path
    path += f"@{getattr(_find_target(view), '__qualname__', '')},{call_sites}"
    return lambda request: path + (_number_route(request) if _find_match(request) else "")


def _name_imported_view(view: Any, module: str) -> str:
    identity = _identify(view)
    # A view set adds `head` at its first request.
    actions = _freeze_arguments(view.initkwargs | view.actions | {"head": ""}) if _is_view_set(view) else ()
    is_plain = _is_top_level(view) and not (identity.arguments or actions)
    # Processes may import their modules in different orders, but each module runs from top to bottom.
    name = identity.path if is_plain else f"{identity.path}@{module}"
    return name + _number(name, (identity, actions), view)


def _number(name: str, identity: Hashable, view: object) -> str:
    known = _numbered_views.setdefault(name, {})
    find = known.setdefault if len(known) < MAX_NUMBERED_VIEWS else known.get
    number, _ = find(identity, (len(known), view))
    return f"#{number}" if number else ""


def _trace_creation(frame: FrameType | None) -> tuple[str | None, str]:
    """Return the module that is being imported or, during a request, None and the calls since the nearest view."""
    calls = []
    while frame is not None:
        code = frame.f_code
        if code.co_name == "<module>":
            return frame.f_globals.get("__name__", ""), ""
        calls.append(f"{code.co_qualname}+{frame.f_lineno - code.co_firstlineno}")
        names, rest, _, values = inspect.getargvalues(frame)
        extra = values.get(rest or "")
        arguments = [*map(values.get, names), *(extra if type(extra) is tuple else ())]
        # Not `isinstance`, which would evaluate lazy objects. DRF's request is no subclass of Django's.
        if any(issubclass(kind, HttpRequest) or kind.__name__ == "Request" for kind in map(type, arguments)):
            break
        frame = frame.f_back
    return None, ",".join(calls)


def _find_match(request: HttpRequest) -> Any:
    return getattr(request, "resolver_match", None)


def _number_route(request: HttpRequest) -> str:
    number = _number_routes(get_resolver(getattr(request, "urlconf", None))).get(id(_find_match(request).func))
    return f"#{number}" if number else ""


@lru_cache(64)
def _number_routes(resolver: Any) -> dict[int, int]:
    """Number the views of a URLconf that have the same path, by `id`. A view with several URLs has one number."""
    numbers = {}
    namesakes: dict[str, dict[_ViewIdentity, int]] = {}
    for view in _iter_routed_views(resolver):
        known = namesakes.setdefault(find_dotted_path(_find_class(view) or view), {})
        numbers[id(view)] = known.setdefault(_identify(view), len(known))
    return numbers


def _iter_routed_views(resolver: Any) -> Iterator[Any]:
    for pattern in resolver.url_patterns:
        yield from _iter_routed_views(pattern) if hasattr(pattern, "url_patterns") else [pattern.callback]


def _iter_layers(view: Any) -> Iterator[Any]:
    """Yield the partials around a view, and then the view."""
    yield (inner := inspect.unwrap(view, stop=lambda one: isinstance(one, partial) or inspect.ismethod(one)))
    if isinstance(inner, partial):
        yield from _iter_layers(inner.func)


def _find_class(view: Any) -> Any:
    return getattr(view, "view_class", None) or getattr(view, "cls", None)  # `cls` of a DRF view set


def _is_view_set(view: Any) -> bool:
    return hasattr(view, "actions") and hasattr(view, "initkwargs")


def _find_target(view: Any) -> Any:
    inner = unwrap_view(view)
    return _find_class(view) or (inner.__self__ if inspect.ismethod(inner) else inner)


def _is_top_level(view: Any) -> bool:
    """Whether a view is a function or a class that its module defines directly."""
    target = _find_target(view)
    if inspect.isfunction(target):
        return target.__code__.co_qualname.isidentifier()  # a factory may have overwritten `__qualname__`
    if not inspect.isclass(target):
        return False
    is_api_view = target.__qualname__ == "WrappedAPIView"  # DRF's class for a function that is still being defined
    return is_api_view or getattr(sys.modules.get(target.__module__), target.__name__, None) is target


def _identify(view: Any) -> _ViewIdentity:
    arguments = _freeze_arguments(getattr(view, "view_initkwargs", {}))
    for layer in list(_iter_layers(view))[:-1]:
        arguments += _freeze_arguments(dict(enumerate(layer.args)) | layer.keywords)
    return _ViewIdentity(find_dotted_path(view), id(_find_target(view)), arguments)


def _freeze_arguments(arguments: Mapping[Any, object]) -> tuple[Hashable, ...]:
    """Most values count by `id`, because comparing them would evaluate query sets and lazy URLs."""
    return tuple((name, one if type(one) in (str, int) else id(one)) for name, one in arguments.items())
