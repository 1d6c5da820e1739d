"""Tracks a client's channels, so that a replaced one can be closed once its last call has ended.

A client replaces a channel when its certificates change, which is daily with a cluster key, or when a name resolves to
another address. Like the client, this module uses no lock.
"""

from collections.abc import Iterator
from weakref import ReferenceType, ref


class ChannelHandle[C]:
    """Keeps a channel open for as long as the client or one of its calls refers to this object."""

    def __init__(self, channel: C) -> None:
        self.channel = channel


class OpenChannels[C]:
    """The channels that a client has opened and not yet closed."""

    def __init__(self) -> None:
        self._handles: dict[C, ReferenceType[ChannelHandle[C]]] = {}

    def __iter__(self) -> Iterator[C]:
        return iter(self._handles.copy())

    def add(self, channel: C) -> ChannelHandle[C]:
        """Track a new channel, and return its handle."""
        handle = ChannelHandle(channel)
        self._handles[channel] = ref(handle)
        return handle

    def take_unused(self) -> list[C]:
        """Remove and return the channels whose handle is gone. The caller must close them."""
        unused = [channel for channel, handle in self._handles.copy().items() if handle() is None]
        return [channel for channel in unused if self._handles.pop(channel, None) is not None]  # threads may race
