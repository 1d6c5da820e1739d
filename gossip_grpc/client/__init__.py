"""The blocking and asyncio clients, with their result types and errors.

```python
from gossip_grpc.client import AsyncClient, Client

with Client("127.0.0.1:7947") as client:
    client.kv.put("greeting", "hello")
    print(client.kv.get("greeting").value)

async with AsyncClient() as client:
    await client.counter.add("hits", 1)
    async for entry in client.kv.list("user/"):
        print(entry.key, entry.value)
```

Both clients have the same methods, results and errors, because both execute the operations defined in `operations/`.
This package depends on the schema and the errors, but not on node internals.
"""

from typing import TYPE_CHECKING

from gossip_grpc.common.lazy_exports import export_lazily

if TYPE_CHECKING:
    from gossip_grpc.client.asynchronous import AsyncClient
    from gossip_grpc.client.blocking import Client
    from gossip_grpc.client.limiter.limiter import Limiter
    from gossip_grpc.client.results import (
        Answer,
        AnswerStatus,
        Applied,
        Author,
        Check,
        ClientInfo,
        ClientList,
        Copy,
        Counter,
        CounterEvent,
        CounterEventKind,
        DataUsage,
        Deletion,
        Deregistration,
        Dot,
        Durability,
        Entry,
        Event,
        Explanation,
        GossipCounters,
        History,
        HistoryGap,
        HistorySource,
        Instance,
        InstanceHealth,
        InstanceList,
        Item,
        KeyValueEvent,
        KeyValueEventKind,
        LimitResult,
        LimitUse,
        ListedKey,
        Member,
        MemberAccusation,
        MemberEvent,
        MemberEventKind,
        MemberStatus,
        Monitor,
        MonitorPhase,
        MonitorView,
        Origin,
        Pong,
        Query,
        QueryResult,
        ResetCause,
        SeedContact,
        Session,
        SetEvent,
        SetEventKind,
        SetSummary,
        Status,
        StorageStatus,
        SubscriptionEvent,
        SubscriptionEventKind,
        SyncState,
        SyncStatus,
        UnconfirmedWrites,
        Value,
        Version,
        VersionState,
        WorkFailures,
        Written,
        ZoneStatus,
    )
    from gossip_grpc.client.streaming.mirrors import AsyncMirror, Mirror
    from gossip_grpc.client.streaming.readers import AsyncResultStream, ResultStream
    from gossip_grpc.client.streaming.registrations import AsyncRegistration, Registration
    from gossip_grpc.client.streaming.responders import AsyncResponder, Responder
    from gossip_grpc.client.transport.connections import DEFAULT_ADDRESS, DEFAULT_TIMEOUT
    from gossip_grpc.errors import (
        Attempt,
        ConditionFailedError,
        DeadlineError,
        GossipError,
        InvalidArgumentError,
        KeyNotFoundError,
        MemberNotFoundError,
        PermissionDeniedError,
        ResourceExhaustedError,
        SessionLostError,
        UnavailableError,
    )
else:
    __getattr__, __dir__ = export_lazily(  # only the command line skips the clients
        __name__,
        (
            ".blocking",
            ".asynchronous",
            "gossip_grpc.errors",
            ".results",
            ".streaming.mirrors",
            ".streaming.readers",
            ".streaming.registrations",
            ".streaming.responders",
            ".transport.connections",
            "gossip_grpc.client.limiter.limiter",
        ),
    )

__all__ = [
    "DEFAULT_ADDRESS",
    "DEFAULT_TIMEOUT",
    "Answer",
    "AnswerStatus",
    "Applied",
    "AsyncClient",
    "AsyncMirror",
    "AsyncRegistration",
    "AsyncResponder",
    "AsyncResultStream",
    "Attempt",
    "Author",
    "Check",
    "Client",
    "ClientInfo",
    "ClientList",
    "ConditionFailedError",
    "Copy",
    "Counter",
    "CounterEvent",
    "CounterEventKind",
    "DataUsage",
    "DeadlineError",
    "Deletion",
    "Deregistration",
    "Dot",
    "Durability",
    "Entry",
    "Event",
    "Explanation",
    "GossipCounters",
    "GossipError",
    "History",
    "HistoryGap",
    "HistorySource",
    "Instance",
    "InstanceHealth",
    "InstanceList",
    "InvalidArgumentError",
    "Item",
    "KeyNotFoundError",
    "KeyValueEvent",
    "KeyValueEventKind",
    "LimitResult",
    "LimitUse",
    "Limiter",
    "ListedKey",
    "Member",
    "MemberAccusation",
    "MemberEvent",
    "MemberEventKind",
    "MemberNotFoundError",
    "MemberStatus",
    "Mirror",
    "Monitor",
    "MonitorPhase",
    "MonitorView",
    "Origin",
    "PermissionDeniedError",
    "Pong",
    "Query",
    "QueryResult",
    "Registration",
    "ResetCause",
    "ResourceExhaustedError",
    "Responder",
    "ResultStream",
    "SeedContact",
    "Session",
    "SessionLostError",
    "SetEvent",
    "SetEventKind",
    "SetSummary",
    "Status",
    "StorageStatus",
    "SubscriptionEvent",
    "SubscriptionEventKind",
    "SyncState",
    "SyncStatus",
    "UnavailableError",
    "UnconfirmedWrites",
    "Value",
    "Version",
    "VersionState",
    "WorkFailures",
    "Written",
    "ZoneStatus",
]
