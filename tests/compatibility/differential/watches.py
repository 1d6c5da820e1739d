"""Keeps a watch of each kind open while the other calls run, and records their events."""

from contextlib import contextmanager, suppress
from queue import Empty, SimpleQueue
from threading import Thread

import grpc

from tests.compatibility.differential.callers import text
from tests.compatibility.differential.observations import describe

EVENT_TIMEOUT = 20.0
"""Seconds after which an expected event is recorded as missing."""

LAST = "the-last-change"

BATCHED = {"allow_batches": True, "batch_interval_milliseconds": 5, "report_sync": True}


def is_kind(event, name):
    kind = event.DESCRIPTOR.fields_by_name.get("kind")
    return kind is not None and kind.enum_type.values_by_number[event.kind].name.endswith(f"_KIND_{name}")


def is_current(event):
    return is_kind(event, "CURRENT")


class Watch:
    """An open stream. Its batches, keepalives and positions depend on timing, so only the events are recorded."""

    def __init__(self, node, name, label, **fields):
        self.name, self.label, self.fields, self._node = name, label, fields, node
        self._call, self._events = node.start(name, **fields), SimpleQueue()
        if self._call is not None:
            Thread(target=self._read_events, daemon=True).start()

    def _read_events(self):
        with suppress(grpc.RpcError):
            for response in self._call:
                for event in getattr(response, "batch", None) or [response]:
                    if getattr(event, "kind", True) and not getattr(event, "unchanged", False):
                        self._events.put(event)

    def record_until(self, step, is_last=lambda _: True, is_wanted=lambda event: not is_kind(event, "SYNC")):
        """Record the events up to a certain one, and return that one."""
        if self._call is None:
            return None
        events, last = [], None
        with suppress(Empty):
            while last is None:
                if is_wanted(event := self._events.get(timeout=EVENT_TIMEOUT)):
                    events.append(describe(event) | {"position": None, "before": None})
                    last = event if is_last(event) else None
        if last is not None:
            self._node.count_fields(self._call)
        self._node.record(f"{self.name} {self.label}, {step}", {"responses": events, "has ended": last is not None})
        return last

    def close(self):
        if self._call is not None:
            self._call.cancel()


@contextmanager
def watch_everything(node):
    """Watch with and without batches and through a mirror. Afterwards, resume each watch from its start."""
    scopes = {
        "KeyValueService.Watch": {"prefix": "fruit/"},
        "CounterService.Watch": {},
        "SetService.Watch": {},
        "EventService.Subscribe": {"topics": ["orders"]},
    }
    watches = [Watch(node, "ClusterService.WatchMembers", "kept open", report_sync=True)]
    for name, scope in scopes.items():
        watches += Watch(node, name, "kept open", **scope), Watch(node, name, "in batches", **scope, **BATCHED)
    starts = [watch.record_until("start", is_current, is_current) for watch in watches]
    changes = SimpleQueue()
    with node.client.kv.mirror("fruit/", lambda *change: changes.put(change)) as mirror:
        yield
        node.call("KeyValueService.Put", LAST, key=f"fruit/{LAST}", value=text("end"))
        node.call("CounterService.Add", LAST, key=LAST, amount=1)
        node.call("SetService.Add", LAST, key=LAST, elements=[text("end")])
        node.call("EventService.Publish", LAST, topic="orders", payload=text(LAST))
        node.call("ClusterService.SetTags", LAST, tags={"role": LAST})
        with suppress(Empty):
            while LAST not in changes.get(timeout=EVENT_TIMEOUT)[0]:
                pass
        node.record("mirror", describe(sorted(mirror.items())))
    for watch, start in zip(watches, starts, strict=True):
        token = start.resume_token if start else ""
        for one in watch, Watch(node, watch.name, f"{watch.label} and resumed", **watch.fields, resume_token=token):
            one.record_until("changes", lambda event: LAST in str(event), _is_caused_by_a_call)
            one.close()


def _is_caused_by_a_call(event):
    """A busy machine can also change a sync state, or make a member suspect."""
    return is_kind(event, "UPDATED") if hasattr(event, "member") else not is_kind(event, "SYNC")
