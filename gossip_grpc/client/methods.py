"""Turns the operations in `operations/` into client methods with the same parameters and docstrings."""

from collections.abc import AsyncGenerator, Callable, Coroutine, Generator, Iterable
from contextlib import aclosing, closing, suppress
from copy import copy
from dataclasses import replace
from functools import partial, wraps
from inspect import Parameter, Signature, signature
from typing import Any, Concatenate, cast

from gossip_grpc.client.calls import CancelToken, ClientCall, Listing, SnapshotEvents, Stream
from gossip_grpc.client.runners import (
    AsyncCallRunner,
    AsyncStreamRunner,
    CallRunner,
    StreamRunner,
    iter_pages,
    iter_pages_async,
)
from gossip_grpc.client.streaming.read_buffer import Buffering
from gossip_grpc.client.streaming.readers import AsyncResultStream, ResultStream
from gossip_grpc.client.streaming.service_watches import AsyncServiceWatch, ServiceWatch
from gossip_grpc.errors import KeyNotFoundError


class MethodGroup:
    """A base class that renames generated methods after their attributes, for `help()` and error messages."""

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        for name, method in vars(cls).items():
            if hasattr(method, "__wrapped__"):
                method.__name__, method.__qualname__ = name, f"{cls.__qualname__}.{name}"


def reroute_calls[Group](group: Group, execute: Callable[[Any, ClientCall[Any]], Any]) -> Group:
    """Return a copy of a group whose calls go to `execute(run, call)`. It shares the mirrors and queues of updates."""
    view: Any = copy(group)
    for name in vars(group).keys() & vars(type(group)).keys():
        delattr(view, name)  # an embedded node's shortcuts are bound to the original, and would bypass `execute`
    view.run = partial(execute, view.run)
    return cast("Group", view)


def unary_method[**P, T](operation: Callable[P, ClientCall[T]]) -> Callable[Concatenate[CallRunner, P], T]:

    @_copy_signature(operation)
    def method(self: CallRunner, /, *args: P.args, **kwargs: P.kwargs) -> T:
        call = _build_call(method, operation, args, kwargs)
        try:
            return self.run(call)
        except KeyNotFoundError:
            if call.missing is None:
                raise
            return call.missing()

    return method


def async_unary_method[**P, T](
    operation: Callable[P, ClientCall[T]],
) -> Callable[Concatenate[AsyncCallRunner, P], Coroutine[Any, Any, T]]:

    @_copy_signature(operation)
    async def method(self: AsyncCallRunner, /, *args: P.args, **kwargs: P.kwargs) -> T:
        call = _build_call(method, operation, args, kwargs)
        try:
            return await self.run(call)
        except KeyNotFoundError:
            if call.missing is None:
                raise
            return call.missing()

    return method


def listing_method[**P, T](operation: Callable[P, Listing[T]]) -> Callable[Concatenate[CallRunner, P], ResultStream[T]]:
    """Create a method that iterates over the items of a listing, page by page."""

    @_copy_signature(operation)
    def method(self: CallRunner, /, *args: P.args, **kwargs: P.kwargs) -> ResultStream[T]:
        # Build the call outside the generator, so that invalid arguments raise here and not at the first item.
        return ResultStream(
            iter_pages(self, _build_call(method, operation, args, kwargs)), CancelToken(), Buffering.PAGES
        )

    return method


def async_listing_method[**P, T](
    operation: Callable[P, Listing[T]],
) -> Callable[Concatenate[AsyncCallRunner, P], AsyncResultStream[T]]:

    @_copy_signature(operation)
    def method(self: AsyncCallRunner, /, *args: P.args, **kwargs: P.kwargs) -> AsyncResultStream[T]:
        return AsyncResultStream(iter_pages_async(self, _build_call(method, operation, args, kwargs)), Buffering.PAGES)

    return method


def collecting_method[**P, T, R](
    operation: Callable[P, Listing[T]], into: Callable[[Iterable[T]], R]
) -> Callable[Concatenate[CallRunner, P], R]:
    """Create a method that collects all items of a listing."""

    @_copy_signature(operation)
    def method(self: CallRunner, /, *args: P.args, **kwargs: P.kwargs) -> R:
        return into(item for page in iter_pages(self, _build_call(method, operation, args, kwargs)) for item in page)

    return method


def async_collecting_method[**P, T, R](
    operation: Callable[P, Listing[T]], into: Callable[[Iterable[T]], R]
) -> Callable[Concatenate[AsyncCallRunner, P], Coroutine[Any, Any, R]]:

    @_copy_signature(operation)
    async def method(self: AsyncCallRunner, /, *args: P.args, **kwargs: P.kwargs) -> R:
        return into(
            [
                item
                async for page in iter_pages_async(self, _build_call(method, operation, args, kwargs))
                for item in page
            ]
        )

    return method


def stream_method[**P, T](operation: Callable[P, Stream[T]]) -> Callable[Concatenate[StreamRunner, P], ResultStream[T]]:

    @_copy_signature(operation)
    def method(self: StreamRunner, /, *args: P.args, **kwargs: P.kwargs) -> ResultStream[T]:
        stream, ending = _in_chunks(_build_call(method, operation, args, kwargs)), CancelToken()
        reader: Any = ServiceWatch if stream.has_instance_lists else ResultStream
        return cast("ResultStream[T]", reader(iter_batches(self.stream(stream, ending=ending), _as_list), ending))

    return method


def async_stream_method[**P, T](
    operation: Callable[P, Stream[T]],
) -> Callable[Concatenate[AsyncStreamRunner, P], AsyncResultStream[T]]:

    @_copy_signature(operation)
    def method(self: AsyncStreamRunner, /, *args: P.args, **kwargs: P.kwargs) -> AsyncResultStream[T]:
        stream = _in_chunks(_build_call(method, operation, args, kwargs))
        reader: Any = AsyncServiceWatch if stream.has_instance_lists else AsyncResultStream
        return cast("AsyncResultStream[T]", reader(iter_batches_async(self.stream(stream), _as_list)))

    return method


def iter_batches[T, R](
    events: Generator[T], convert: Callable[[T], list[R]], *ends: type[Exception]
) -> Generator[list[R]]:
    """Convert each event of a stream into a list of items. The exceptions in `ends` finish the stream normally."""
    with suppress(*ends), closing(events):
        yield from map(convert, events)


async def iter_batches_async[T, R](
    events: AsyncGenerator[T], convert: Callable[[T], list[R]], *ends: type[Exception]
) -> AsyncGenerator[list[R]]:
    with suppress(*ends):
        async with aclosing(events):
            async for event in events:
                yield convert(event)


def _in_chunks(stream: Stream[Any]) -> Stream[Any]:
    """Let a snapshot reach its reader in chunks, because passing on an event costs as much as decoding it."""
    return replace(stream, read_columns=stream.read_snapshot)


def _as_list[T](event: T | SnapshotEvents[T]) -> list[T]:
    return event if isinstance(event, SnapshotEvents) else [event]


def _build_call[T](method: Callable[..., object], operation: Callable[..., T], args: Any, kwargs: Any) -> T:
    """Call an operation with a method's arguments. A TypeError names the method and lists its parameters."""
    try:
        return operation(*args, **kwargs)
    except TypeError:
        takes = signature(operation)
        try:
            takes.bind(*args, **kwargs)
        except TypeError as error:
            raise TypeError(f"{method.__name__}() {error}; it takes {', '.join(takes.parameters)}") from None
        raise


def _copy_signature[T](operation: Callable[..., Any]) -> Callable[[T], T]:
    """Return a decorator that copies an operation's docstring and signature to its method, for `help()` and editors."""

    def dress(method: T) -> T:
        wrapper: Any = wraps(operation)(cast("Any", method))
        own = [Parameter("self", Parameter.POSITIONAL_ONLY), *signature(operation).parameters.values()]
        wrapper.__signature__ = Signature(own)
        return cast("T", wrapper)

    return dress
