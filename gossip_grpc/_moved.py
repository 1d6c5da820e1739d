"""Keeps the import paths of earlier releases working, with a deprecation warning."""

from __future__ import annotations

import sys
import warnings
from importlib import import_module
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import CodeType, ModuleType
from typing import Any

_PREFIX = "gossip_grpc."

MOVED_MODULES = {
    "bare_node": ("embedding.bare_node",),
    "blocking": ("embedding.blocking",),
    "cli.program": ("cli.base",),
    "client.background_stream": ("client.streaming.background_stream",),
    "client.channels": ("client.streaming.channels",),
    "client.clients": ("client.blocking", "client.asynchronous", "client.base"),
    "client.connections": ("client.transport.connections",),
    "client.environment": ("client.transport.environment",),
    "client.failover": ("client.transport.failover",),
    "client.failures": ("client.transport.failures",),
    "client.forks": ("client.transport.forks",),
    "client.mirror_contents": ("client.streaming.mirror_contents",),
    "client.mirrors": ("client.streaming.mirrors",),
    "client.open_channels": ("client.transport.open_channels",),
    "client.pipeline": ("client.transport.pipeline",),
    "client.positions": ("client.streaming.positions",),
    "client.readers": ("client.streaming.readers",),
    "client.registrations": ("client.streaming.registrations",),
    "client.retries": ("client.transport.retries",),
    "client.streams": ("client.streaming.streams",),
    "client.transport.health": ("client.transport.monitor",),
    "client.verbs": ("client.operations",),
    "client.verbs.data": (
        "client.operations.kv",
        "client.operations.counters",
        "client.operations.sets",
        "client.operations.events",
        "client.operations.fields",
    ),
    "core.compaction": ("core.cleanup.fold_planner",),
    "core.crdt.changes": ("core.model.changes",),
    "core.crdt.compatibility": ("core.replica.compatibility",),
    "core.crdt.counter_deletion": ("core.crdt.counter.deletion",),
    "core.crdt.counter_purge": ("core.crdt.counter.purge",),
    "core.crdt.digests": ("core.replica.digests",),
    "core.crdt.disk_export": ("core.replica.disk_export",),
    "core.crdt.disk_import": ("core.replica.disk_import",),
    "core.crdt.idempotency": ("core.crdt.counter.idempotency",),
    "core.crdt.invariants": ("core.replica.invariants",),
    "core.crdt.lamport": ("core.model.lamport",),
    "core.crdt.origin_log": ("core.model.origin_log",),
    "core.crdt.pn_counter": ("core.crdt.counter.pn_counter",),
    "core.crdt.records": ("core.model.records",),
    "core.crdt.session": ("core.replica.session",),
    "core.crdt.sorted_keys": ("core.model.sorted_keys",),
    "core.crdt.store": ("core.replica.store",),
    "core.crdt.superseded": ("core.model.tombstones",),
    "core.crdt.timers": ("core.model.timers",),
    "core.crdt.usage": ("core.replica.usage",),
    "core.crdt.version_vector": ("core.model.version_vector",),
    "core.crdt.windows": ("core.crdt.counter.windows",),
    "core.failure_detection": ("core.liveness.failure_detection",),
    "core.hit_buffer": ("core.writing.hit_buffer",),
    "core.identity": ("core.node.identity",),
    "core.inbound": ("core.sync.inbound",),
    "core.inheritance": ("core.cleanup.fold_planner",),
    "core.joining": ("core.node.joining",),
    "core.lease_recovery": ("core.node.lease_recovery",),
    "core.leaving": ("core.node.leaving",),
    "core.lifecycle": ("core.node.lifecycle",),
    "core.limits": ("core.model.limits",),
    "core.members.detector": ("core.members.phi_accrual",),
    "core.members.phi": ("core.members.phi_accrual",),
    "core.members.replacements": ("core.liveness.quorum",),
    "core.past_members": ("core.cleanup.past_members",),
    "core.rate_limit": ("common.rate_limit",),
    "core.replica.archive": ("core.model.archive",),
    "core.replica.inbound": ("core.sync.inbound",),
    "core.replica.origin_log": ("core.model.origin_log",),
    "core.replica.tombstones": ("core.model.tombstones",),
    "core.replica.version_vector": ("core.model.version_vector",),
    "core.scheduler": ("core.sync.scheduler",),
    "core.silence": ("core.liveness.silence",),
    "core.state": ("core.replica",),
    "core.sync_state": ("core.liveness.sync_state",),
    "core.write_order": ("core.node.write_order",),
    "core.writes": ("core.writing.writes",),
    "demo": ("lab.demo",),
    "direct_calls": ("embedding.direct_calls",),
    "fork_safety": ("runtime.fork_safety",),
    "daemon.file_limit": ("platforms.file_limit",),
    "input_files": ("common.input_files",),
    "integrations.host": ("host_node",),
    "integrations.limits.worker_node": ("limiter.host.holder",),
    "integrations.limits.worker_slots": ("embedding.worker_slots",),
    "limiter.host_node": ("host_node",),
    "log_writer": ("runtime.log_writer",),
    "logs": ("runtime.logs",),
    "lab.sim.counter_checks": ("lab.sim.checkers.counter_bounds",),
    "node": ("embedding.node",),
    "parsing": ("common.parsing",),
    "responses": ("common.responses",),
    "server.admission": ("server.access.admission",),
    "server.callers": ("server.access.callers",),
    "server.certificates": ("server.access.certificates",),
    "server.cluster": ("server.servicers.cluster",),
    "server.counters": ("server.servicers.counters",),
    "server.data": ("server.servicers.data",),
    "server.diagnosis": ("server.diagnostics.diagnosis",),
    "server.discovery": ("server.servicers.discovery",),
    "server.handlers": ("server.transport.handlers",),
    "server.health": ("server.diagnostics.health",),
    "server.limiters": ("server.servicers.limiters",),
    "server.listeners": ("server.transport.listeners",),
    "server.memory": ("server.diagnostics.memory",),
    "server.peers": ("server.servicers.peers",),
    "server.pipeline": ("server.transport.pipeline",),
    "server.problems": ("server.diagnostics.problems",),
    "server.rights": ("server.access.rights",),
    "server.statuses": ("server.transport.statuses",),
    "web.tls": ("security.tls_sessions",),
    "server.vitals": ("server.diagnostics.vitals",),
    "session_tokens": ("common.session_tokens",),
    "sim": ("lab.sim", "lab.epidemics"),
    "sim.call_kinds": ("lab.sim.stats",),
    "sim.flight": ("lab.sim.calls",),
    "sim.memo": ("lab.sim.connections",),
    "sockets": ("runtime.sockets",),
    "tasks": ("runtime.tasks",),
    "tracing": ("runtime.tracing",),
}
"""Each former module, with the modules that have its contents now. A package's submodules move with the package."""

RENAMED_ATTRIBUTES = {
    "core.members.phi_accrual": {
        "BURST": "BURST_GAP_RATIO",
        "DEVIATION": "INITIAL_DEVIATION_RATIO",
        "Detector": "PhiAccrualDetector",
        "EXCUSED": "MAX_EXCUSED_SILENCE",
        "Intervals": "SamplingWindow",
        "WINDOW": "SAMPLING_WINDOW_SIZE",
        "Watch": "MonitoredPeer",
    },
}
"""The names that a module's attributes had at its former paths."""


def _find_targets(name: str) -> tuple[str, ...]:
    """The modules that replace a former module; none if the module has not moved."""
    name = name.removeprefix(_PREFIX)
    package, _, module = name.rpartition(".")
    candidates = (f"{target}.{module}" for target in MOVED_MODULES.get(package, ()))
    return MOVED_MODULES.get(name) or tuple(one for one in candidates if find_spec(_PREFIX + one))


class MovedModuleImporter:
    """An entry of `sys.meta_path` that imports the modules of `MOVED_MODULES`."""

    def find_spec(self, fullname: str, *_: object, **__: object) -> ModuleSpec | None:
        if not fullname.startswith(_PREFIX) or not _find_targets(fullname):
            return None
        return ModuleSpec(fullname, self)  # type: ignore[arg-type]  # importing importlib.abc.Loader slows every start

    def create_module(self, _: ModuleSpec) -> None:
        """Let Python create the module."""

    def get_code(self, fullname: str) -> CodeType:
        """Serve `python -m`. An older worker starts its node that way, also after the package was upgraded."""
        target = _PREFIX + _find_targets(fullname)[0]
        return compile(f"import runpy; runpy.run_module({target!r}, run_name='__main__')", fullname, "exec")

    def exec_module(self, module: ModuleType) -> None:
        name, paths = module.__name__, _find_targets(module.__name__)
        targets = [import_module(_PREFIX + path) for path in paths]
        replacement = " or ".join(target.__name__ for target in targets)
        warnings.warn(f"{name} is deprecated; import {replacement}", DeprecationWarning, stacklevel=2)
        renamed = RENAMED_ATTRIBUTES.get(paths[0], {})

        def import_submodule(attribute: str) -> Any:
            if attribute.startswith("_") or not _find_targets(f"{name}.{attribute}"):
                raise AttributeError(f"module {name!r} has no attribute {attribute!r}")
            return import_module(f"{name}.{attribute}")

        if hasattr(targets[0], "__path__"):
            # With the target's own path, Python would load each submodule a second time, with different classes.
            vars(module).update(__path__=[], __getattr__=import_submodule)
        elif len(targets) == 1 and not renamed:
            sys.modules[name] = targets[0]  # the same object, so that patching either name has an effect
        else:
            for target in targets:
                vars(module).update({key: value for key, value in vars(target).items() if not key.startswith("__")})
            vars(module).update({old: getattr(module, new) for old, new in renamed.items()})
