"""The result types of all client methods: plain, immutable values that do not depend on gRPC.

Their fields follow the schema in `proto/gossip/v1/`. Times are numbers: `..._seconds` is a duration, and `..._at` is
Unix time in seconds. Applications import these types from `gossip_grpc.client`.
"""

from gossip_grpc.client.results.clients import ClientInfo, ClientList
from gossip_grpc.client.results.data import (
    Counter,
    Deletion,
    Durability,
    Entry,
    Item,
    Json,
    LimitResult,
    SetSummary,
    Value,
    Written,
    accept_old_names,
)
from gossip_grpc.client.results.events import (
    CounterEvent,
    CounterEventKind,
    Event,
    KeyValueEvent,
    KeyValueEventKind,
    ResetCause,
    SetEvent,
    SetEventKind,
    SubscriptionEvent,
    SubscriptionEventKind,
)
from gossip_grpc.client.results.members import (
    Explanation,
    Member,
    MemberAccusation,
    MemberEvent,
    MemberEventKind,
    MemberStatus,
    Monitor,
    MonitorPhase,
    MonitorView,
    Pong,
    SeedContact,
)
from gossip_grpc.client.results.queries import Answer, AnswerStatus, Query, QueryResult
from gossip_grpc.client.results.services import Check, Instance, InstanceHealth, InstanceList
from gossip_grpc.client.results.session import Dot, Origin, Session
from gossip_grpc.client.results.status import DataUsage, GossipCounters, LimitUse, Status, StorageStatus, WorkFailures
from gossip_grpc.client.results.sync import SyncState, SyncStatus

__all__ = [
    "Answer",
    "AnswerStatus",
    "Check",
    "ClientInfo",
    "ClientList",
    "Counter",
    "CounterEvent",
    "CounterEventKind",
    "DataUsage",
    "Deletion",
    "Dot",
    "Durability",
    "Entry",
    "Event",
    "Explanation",
    "GossipCounters",
    "Instance",
    "InstanceHealth",
    "InstanceList",
    "Item",
    "Json",
    "KeyValueEvent",
    "KeyValueEventKind",
    "LimitResult",
    "LimitUse",
    "Member",
    "MemberAccusation",
    "MemberEvent",
    "MemberEventKind",
    "MemberStatus",
    "Monitor",
    "MonitorPhase",
    "MonitorView",
    "Origin",
    "Pong",
    "Query",
    "QueryResult",
    "ResetCause",
    "SeedContact",
    "Session",
    "SetEvent",
    "SetEventKind",
    "SetSummary",
    "Status",
    "StorageStatus",
    "SubscriptionEvent",
    "SubscriptionEventKind",
    "SyncState",
    "SyncStatus",
    "Value",
    "WorkFailures",
    "Written",
    "accept_old_names",
]
