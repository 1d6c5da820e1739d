"""Derives from the schema a valid request for each method, and for each kind of change that the method can make."""

from copy import deepcopy
from dataclasses import dataclass
from functools import partial

from google.protobuf import json_format, message_factory

from gossip_grpc.client import Check
from gossip_grpc.core.model.records import Kind, Origin, Record
from gossip_grpc.gen.gossip.v1 import common_pb2
from tests.compatibility.differential import fields

METHODS = {name: method for name, method in fields.METHODS.items() if not fields.is_between_nodes(name)}

OWN, SHARED = "own", "shared"
"""The prefixes of names. A case has one name with SHARED, and tests the permission for that one."""

NAME_FIELDS = ("key", "prefix", "topic", "topics", "service", "name", "deletes")
"""The fields that name what a permission protects."""

WINDOW_SECONDS = 366 * 86_400

SAMPLES = {
    "absent": True,
    "address": "127.0.0.1",
    "amount": 1,
    "elements": [{"text": "element"}],
    "limit": 100,
    "limiter_id": "limiter",
    "payload": {"text": "payload"},
    "port": 80,
    "scope": "DEREGISTER_SCOPE_ALL",
    "sequence": 1,
    "value": {"text": "new"},
    "window": f"{WINDOW_SECONDS}s",
    "ClusterServiceSetTagsRequest.tags": {"role": "new"},
    "DiscoveryServiceDeregisterMachineCheckRequest.id": "machine",
    "DiscoveryServiceRegisterMachineCheckRequest.check": {"id": "machine", "heartbeat": "3600s"},
    "DiscoveryServiceStartMaintenanceRequest.reason": "why",
    "KeyValueServiceTouchRequest.ttl": "7200s",
    "LockServiceLockRequest.holder": "holder",
    "LockServiceLockRequest.value": "value",
    "LockServiceUnlockRequest.token": 1,
    "Registration.port": 81,
    "SetServiceAddEphemeralRequest.ttl": "3600s",
}
"""What a valid request needs besides its names: a value by the name of a field, or of a message and its field."""

OPTIONS = {"durability": "DURABILITY_DISK", "request_id": "request", "ttl": "60s"}
"""The fields that select another kind of write, as each Boolean field does."""

LARGE, LARGE_FIELD = "large", b"\xfa\xff\x03\x80\x80\x05" + bytes(80 << 10)
"""The option of a bulk write, and the unknown field that makes any request large enough for that."""


@dataclass(frozen=True)
class Case:
    """A kind of call.

    Attributes:
        place: the field of the request that has the tested name. In a repeated field, the second of three.
        option: an optional field to set, or LARGE.
        is_alone: whether the other fields with names stay empty.
    """

    name: str
    place: str = ""
    option: str = ""
    is_alone: bool = False

    def __str__(self):
        return " ".join(filter(None, (self.name, self.place, self.option, "alone" * self.is_alone)))

    @property
    def method(self):
        return METHODS[self.name]

    @property
    def is_write(self):
        retry = self.method.GetOptions().Extensions[common_pb2.rule].retry
        return retry != common_pb2.RETRY_READ_ONLY and self.name != "PipelineService.Call"

    def build_request(self, number=0):
        """Return a request for the names that end with a number."""
        descriptor = self.method.input_type
        content = deepcopy(_fill_samples(descriptor))
        for field in filter(_has_names, descriptor.fields):
            owners = [OWN, SHARED if field.name == self.place else OWN, OWN]
            names = [f"{owner}-{field.name}-{index}-{number}" for index, owner in enumerate(owners)]
            if field.name == self.place or not self.is_alone:
                items = [_fill_name(field, name) for name in names]
                content[field.name] = items if field.is_repeated else items[1]
        if self.name.endswith("MachineCheck"):
            content.get("check", content)["id"] += f"-{number}"
        request = message_factory.GetMessageClass(descriptor)()
        if self.option == LARGE:
            request.MergeFromString(LARGE_FIELD)
        elif self.option:
            content[self.option] = OPTIONS.get(self.option, True)
        return json_format.ParseDict(content, request)


def _has_names(field):
    if field.full_name == "gossip.v1.KeyValueServiceGetManyRequest.keys":  # those of a report only continue its prefix
        return True
    if field.full_name == "gossip.v1.InstanceHold.name":  # a registration only depends on that lock
        return False
    if field.full_name in ("gossip.v1.Check.name", "gossip.v1.CheckHeader.name"):
        return False
    return field.name in NAME_FIELDS or (fields.has_own_fields(field) and any(map(_has_names, _list_parts(field))))


def _list_parts(field):
    return field.message_type.fields


def _fill_samples(descriptor):
    found = {
        field.name: SAMPLES.get(f"{descriptor.name}.{field.name}", SAMPLES.get(field.name))
        for field in descriptor.fields
    }
    return {name: value for name, value in found.items() if value is not None}


def _fill_name(field, name):
    if field.message_type is None:
        return name
    return _fill_samples(field.message_type) | {part.name: name for part in _list_parts(field) if _has_names(part)}


def list_names(message):
    """Yield the names in a request."""
    for field, value in message.ListFields():
        for item in (value if field.is_repeated else [value]) if _has_names(field) else ():
            yield from list_names(item) if field.message_type else [item]


def _list_cases(name):
    request = METHODS[name].input_type
    places = [field.name for field in request.fields if _has_names(field)] or [""]
    yield from (Case(name, place) for place in places)
    if len(places) > 1:
        yield from (Case(name, place, is_alone=True) for place in places if place != "conditions")
    for field in request.fields:
        is_option = field.name in OPTIONS or field.type == field.TYPE_BOOL
        if is_option and field.name not in _fill_samples(request):
            yield Case(name, places[-1], field.name)
    if "durability" in request.fields_by_name:
        yield Case(name, places[-1], LARGE)


CASES = [case for name in METHODS for case in _list_cases(name)]


async def create_data(node, request):
    """Give a request something to remove or to overwrite. The keys of its conditions stay absent."""
    if request.DESCRIPTOR.name == "DiscoveryServiceDeregisterMachineCheckRequest":
        await node.register_machine_check(Check(id=request.id, heartbeat=3600))
    for name in list_names(request):
        if "-conditions-" not in name:
            ttl = 3600 if request.DESCRIPTOR.name == "KeyValueServiceTouchRequest" else None
            await node.kv.put(name, "old", ttl=ttl, durability="memory")
            await node.set.add(name, "element", durability="memory")
            for window in None, WINDOW_SECONDS:
                await node.counter.add(name, window=window, durability="memory")
            past_member = Origin(f"past-{name}", 1)  # only the share of such a member is compacted
            share = Record(Kind.COUNTER_SHARE, (name, past_member), past_member, 1, 1, (1, 0))
            node.driver.step(partial(node.engine.store.merge, [share]))
            if request.DESCRIPTOR.name == "DiscoveryServiceHeartbeatRequest" or getattr(
                request, "ends_with_instance", 0
            ):
                await node.register_permanently(name, request.port, address=request.address, heartbeat=3600)
            elif hasattr(request, "port"):
                await node.renew(name, request.port, address=request.address, ttl=3600)
            if request.DESCRIPTOR.name == "DiscoveryServiceEndMaintenanceRequest":
                await node.start_maintenance(name, request.port, address=request.address, reason="why")
