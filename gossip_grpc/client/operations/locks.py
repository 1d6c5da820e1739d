"""The calls of LockService. client/locks.py holds a lock with them."""

from __future__ import annotations

from gossip_grpc.client import arguments as checked
from gossip_grpc.client.calls import ClientCall, unary_call
from gossip_grpc.client.operations.fields import read_seconds
from gossip_grpc.client.results import LockInfo
from gossip_grpc.gen.gossip.v1 import lock_pb2


def acquire_lock(request: lock_pb2.LockServiceLockRequest, timeout: float) -> ClientCall[LockInfo]:
    """Acquire a lock, or renew a hold."""
    return unary_call(lambda stubs: stubs.lock.Lock, request, lambda found: _read_hold(found.hold), timeout=timeout)


def release_lock(name: str, token: int, *, holder: str = "", timeout: float | None = None) -> ClientCall[bool]:
    """End the hold with this token or holder, and return whether it had not ended yet."""
    request = lock_pb2.LockServiceUnlockRequest(
        name=checked.check_text("name", name), token=checked.check_integer("token", token, 64), holder=holder
    )
    return unary_call(lambda stubs: stubs.lock.Unlock, request, lambda found: found.released, timeout=timeout)


def get_lock(name: str, *, timeout: float | None = None) -> ClientCall[LockInfo | None]:
    """Return the hold of a lock as the node knows it, or None if the lock is free."""
    request = lock_pb2.LockServiceGetLockRequest(name=checked.check_text("name", name))
    return unary_call(lambda stubs: stubs.lock.GetLock, request, _read_optional_hold, timeout=timeout)


def wait_for_change(name: str, token: int, seconds: float, margin: float) -> ClientCall[LockInfo | None]:
    """Like `get_lock`, but wait up to some seconds while the lock has this token, or with 0 while it is free."""
    request = lock_pb2.LockServiceGetLockRequest(
        name=name, after_token=token, wait=checked.encode_duration("wait", max(round(seconds, 3), 0.001))
    )
    return unary_call(lambda stubs: stubs.lock.GetLock, request, _read_optional_hold, timeout=seconds + margin)


def list_locks(prefix: str, page_token: str, timeout: float | None) -> ClientCall[tuple[list[LockInfo], str]]:
    """Return a page of holds, and the token of the next page."""
    request = lock_pb2.LockServiceListLocksRequest(prefix=checked.check_text("prefix", prefix), page_token=page_token)
    return unary_call(
        lambda stubs: stubs.lock.ListLocks,
        request,
        lambda found: (list(map(_read_hold, found.holds)), found.next_page_token),
        timeout=timeout,
    )


def _read_optional_hold(response: lock_pb2.LockServiceGetLockResponse) -> LockInfo | None:
    return _read_hold(response.hold) if response.HasField("hold") else None


def _read_hold(hold: lock_pb2.Hold) -> LockInfo:
    return LockInfo(hold.name, hold.token, hold.value, read_seconds(hold.ttl), hold.client)
