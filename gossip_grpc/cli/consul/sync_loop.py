"""The threads of `consul sync`: they follow both systems with blocking queries, and copy what has changed.

Consul limits the connections of a client, so a service has no query of its own. The list of all checks shows which
services have changed their health, and those are copied first. Any other change makes the sync compare each service of
that system with what it saw last.
"""

import threading
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import partial
from queue import SimpleQueue
from typing import Any, NoReturn

from gossip_grpc.cli.consul.api import Api, ApiError, Document
from gossip_grpc.cli.consul.key_copies import KeyCopies, KeyFlow, build_path
from gossip_grpc.cli.consul.service_copies import OWN_SERVICE, ServiceCopies, list_services, read_entries
from gossip_grpc.cli.consul.sync_report import Report

WAIT_SECONDS = 10
"""The wait of a blocking query, which bounds the time to notice a silent connection."""

QUERY_INTERVAL = 0.05
"""Seconds between two blocking queries, so that a burst of changes is copied at once."""

RECONNECT_INTERVAL, RETRY_INTERVAL = 1.0, 5.0
"""Seconds until a task is repeated after an outage, and after a rejection."""

HEARTBEAT_INTERVAL, HEARTBEAT_TTL = 2.0, "10s"

_MACHINES = ""
"""Stands among the names of services for the deletion of empty machines."""


class SyncLoop:
    """One thread copies the services, and one each flow of keys. The others only wait for changes."""

    def __init__(self, services: ServiceCopies, keys: KeyCopies, flows: Sequence[KeyFlow], report: Report) -> None:
        self._services = services
        self._keys = keys
        self._flows = flows
        self._report = report
        self._crashes: SimpleQueue[Exception] = SimpleQueue()
        self._backlog = _Backlog()
        self._key_changes = {flow: threading.Event() for flow in flows}
        self._seen: dict[str, list[int]] = {}
        self._health: list[dict[str, int]] = [{}, {}]

    def run(self) -> NoReturn:
        """Copy changes until the process ends. A crash of any thread ends it too, so that a supervisor restarts it."""
        for side, system in enumerate(self._services.systems):
            self._start(self._watch, system, "catalog/services", partial(self._on_services, side))
            self._start(self._watch, system, "health/state/any", partial(self._on_checks, side))
            self._start(self._watch, system, "catalog/nodes", partial(self._on_machines, side))
            self._start(self._send_heartbeats, system)
            for flow, changed in self._key_changes.items():
                self._start(self._watch, system, build_path(flow.prefix, "keys"), lambda _, event=changed: event.set())
        self._start(self._copy_services)
        for flow in self._flows:
            self._start(self._copy_keys, flow)
        raise self._crashes.get()

    def _start(self, step: Callable[..., None], *arguments: object) -> None:
        def run() -> None:
            try:
                step(*arguments)
            except Exception as error:  # noqa: BLE001 - the main thread raises it
                self._crashes.put(error)

        threading.Thread(target=run, daemon=True).start()

    def _watch(self, system: Api, path: str, on_change: Callable[[Any], None]) -> None:
        version = 0
        while True:
            known, version = version, 0
            with self._report.running(f"{path} of {system.name}", is_vital=True):
                document, version = system.wait_for_change(path, known, WAIT_SECONDS)
                if version != known:
                    on_change(document)
            time.sleep(QUERY_INTERVAL if version else RECONNECT_INTERVAL)

    def _on_services(self, side: int, catalog: Document) -> None:
        self._backlog.replace_names(side, list_services(catalog))

    def _on_machines(self, side: int, _: object) -> None:
        self._backlog.sweep(side)

    def _on_checks(self, side: int, checks: list[Document]) -> None:
        before, self._health[side] = self._health[side], _hash_health(checks)
        self._backlog.add(list_services(name for name, _ in before.items() ^ self._health[side].items()))
        self._backlog.sweep(side)  # for the services that have only the checks of their machine

    def _copy_services(self) -> None:
        while True:
            name, side = self._backlog.take()
            task = f"the service {name}" if name else "the machines"
            if side is not None and self._report.has_failed(task):
                side = None  # a mere comparison must not end its failure
            with self._report.running(task) as problems:
                if name == _MACHINES:
                    self._services.delete_empty_machines(problems)
                elif side is None or self._has_changed(name, side):
                    found = self._services.copy_service(name, problems)
                    self._seen[name] = [hash(repr(entries)) for entries in found]
                    if not any(found):
                        del self._seen[name]
            if self._report.has_outage(task):
                self._backlog.add_later(name, RECONNECT_INTERVAL)
            elif self._report.has_failed(task):
                self._backlog.add_later(name, RETRY_INTERVAL)

    def _has_changed(self, name: str, side: int) -> bool:
        seen = self._seen.get(name)
        return seen is None or seen[side] != hash(repr(read_entries(self._services.systems[side], name)))

    def _copy_keys(self, flow: KeyFlow) -> None:
        changed, timeout = self._key_changes[flow], None
        while True:
            changed.wait(timeout)
            changed.clear()
            with self._report.running(flow.task) as problems:
                self._keys.copy_keys(flow, problems)
            timeout = RETRY_INTERVAL if self._report.has_failed(flow.task) else None
            timeout = RECONNECT_INTERVAL if self._report.has_outage(flow.task) else timeout

    def _send_heartbeats(self, system: Api) -> None:
        """Keep a check of a service. One of the machine would take down its other services when the sync dies."""
        path = f"agent/check/update/service:{OWN_SERVICE}"
        while True:
            outages, problems = self._report.list_outages(), self._report.list_problems()
            status = "critical" if outages else "warning" if problems else "passing"
            verdict = {"Status": status, "Output": "\n".join([*outages, *problems][:5])}
            with self._report.running(f"the sync's check at {system.name}"):
                try:
                    system.put(path, verdict)
                except ApiError:  # the status for an unknown check depends on Consul's release
                    system.put("agent/service/register", {"Name": OWN_SERVICE, "Check": {"TTL": HEARTBEAT_TTL}})
                    system.put(path, verdict)
            time.sleep(HEARTBEAT_INTERVAL)


class _Backlog:
    """The services that wait for the copying thread. It has each at most once for copying, and once for each system."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._names: list[set[str]] = [set(), set()]
        self._urgent: dict[str, None] = {}
        self._compared: dict[tuple[str, int], None] = {}
        self._retries: dict[str, float] = {}
        self._prefers_urgent = True

    def add(self, names: set[str]) -> None:
        with self._changed:
            self._urgent |= dict.fromkeys(sorted(names))
            self._changed.notify()

    def add_later(self, name: str, seconds: float) -> None:
        with self._changed:
            self._retries[name] = time.monotonic() + seconds

    def replace_names(self, side: int, names: set[str]) -> None:
        with self._changed:
            self.add(names ^ self._names[side])
            self._names[side] = names
            self.sweep(side)

    def sweep(self, side: int) -> None:
        with self._changed:
            self._compared |= dict.fromkeys((name, side) for name in (*sorted(self._names[side]), _MACHINES))
            self._changed.notify()

    def take(self) -> tuple[str, int | None]:
        """Wait for a service. With the number of a system, it needs copying only if it has changed there."""
        with self._changed:
            while True:
                now = time.monotonic()
                for name in [name for name, due in self._retries.items() if due <= now]:
                    del self._retries[name]
                    self._urgent[name] = None
                self._prefers_urgent = not self._prefers_urgent  # a flapping service must not starve the others
                if self._urgent and (self._prefers_urgent or not self._compared):
                    del self._urgent[name := next(iter(self._urgent))]
                    return name, None
                if self._compared:
                    del self._compared[first := next(iter(self._compared))]
                    return first
                self._changed.wait(min(self._retries.values()) - now if self._retries else None)


def _hash_health(checks: list[Document]) -> dict[str, int]:
    """Return a hash for each service, of its checks and of those of their machines."""
    of_machines: defaultdict[str, int] = defaultdict(int)
    for check in checks:
        if not check["ServiceName"]:
            of_machines[check["Node"]] += hash((check["CheckID"], check["Status"]))
    found: defaultdict[str, int] = defaultdict(int)
    for check in checks:
        state = check["Node"], check["CheckID"], check["Status"], *(check["ServiceTags"] or ())
        found[check["ServiceName"]] += hash((*state, of_machines[check["Node"]]))
    return dict(found)
