"""The daemon process: signal handling, supervisor notifications, configuration reloads and exit codes.

SIGTERM and SIGINT stop the node gracefully, even during startup. SIGHUP reloads the configuration: `live` settings
apply immediately, and the others at the next start. A signal that was ignored when the process started stays ignored,
such as SIGHUP under nohup.
"""

import asyncio
import dataclasses
import gc
import os
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from enum import IntEnum
from functools import partial
from typing import Any

from gossip_grpc.common.platforms.file_limit import current_file_limit, is_short_of_files, raise_file_limit
from gossip_grpc.common.platforms.process_data import share_one_heap
from gossip_grpc.common.platforms.signals import STOP_SIGNALS, USER_SIGNALS, has_terminal
from gossip_grpc.core.engine import Engine
from gossip_grpc.errors import ConfigError, NotNowError, NotReadyError, ProtocolError, UnavailableError
from gossip_grpc.node.bare_node import BareNode, run_loop
from gossip_grpc.node.daemon.frozen_cycles import FrozenCycles
from gossip_grpc.node.daemon.signals import Signals
from gossip_grpc.node.daemon.supervisor import Supervisor
from gossip_grpc.node.server.diagnostics.health import count_members
from gossip_grpc.process.config import Config
from gossip_grpc.process.config.loading import Loaded
from gossip_grpc.process.config.node_settings import SETTINGS
from gossip_grpc.process.runtime import logs
from gossip_grpc.process.runtime.tasks import TaskSupervisor
lazy from gossip_grpc.node.spans import export_spans

REPORT_INTERVAL = 5.0
"""Seconds between status reports to the supervisor, unless its watchdog needs them more often."""

LOAD_PROGRESS_TIMEOUT = 60.0
"""Seconds by which a node that is still loading data extends the supervisor's timeout with each report."""

LOAD_TIMEOUT_PER_RECORD = 30e-6
"""The extension is at least this many seconds times `max_records`, because resizing a large table stalls the process.
"""


_SETTINGS = "settings"
"""The key of the configuration among a node's rejected files. It may come from a file, the environment or flags."""

SLOW_GC_SECONDS = 0.008
"""After a full collection that takes longer than this (some 50,000 objects), the surviving objects are frozen."""

GC_THRESHOLDS = (2_800, 0, 0)
"""For `gc.set_threshold`. A full collection follows 8,400 new objects instead of 90,000, so it has fewer to scan. That
matters most while a node frees as many records as it creates, because each object that is freed delays the next
collection. Only two young collections come in between, since most of the objects that they scan survive."""

STARTUP_GC_THRESHOLD = 20_000
"""Allocations between collections until the node is ready. Nearly all of them are records from a disk or a peer."""

_OLDEST_GC_GENERATION = 2


class Exit(IntEnum):
    """The daemon's exit codes. docs/exit-codes.md says when a restart helps."""

    STOPPED = 0
    FAILED = 1
    CONFIGURATION = 2
    NOT_NOW = 3
    SUPERSEDED = 4


class Process:
    """One run of the daemon.

    Args:
        load: rereads the configuration.
    """

    def __init__(self, loaded: Loaded, load: Callable[[], Loaded], signals: Signals) -> None:
        self._config = loaded.config
        self._load = load
        self._signals = signals
        self._supervisor = Supervisor(os.environ)
        self._node: BareNode
        self._reloading = asyncio.Lock()
        self._until_ready = ExitStack()
        self._background: TaskSupervisor
        self._load_timeout = max(LOAD_PROGRESS_TIMEOUT, loaded.config.max_records * LOAD_TIMEOUT_PER_RECORD)
        self._terminal = has_terminal()
        self._log = logs.get_logger(node_id=loaded.config.node_id)

    async def run(self) -> Exit:
        """Run the node until it is stopped.

        Raises:
            ConfigError: the node cannot start.
        """
        os.environ.setdefault("GRPC_POLL_STRATEGY", "all")  # gRPC's default is safe here: the daemon never forks
        self._node = node = BareNode(self._config)
        # Separate from the node's task supervisor, which stops before the disk has been flushed.
        background = self._background = TaskSupervisor(self._config.node_id, node.background.failures)
        self._signals.hand_over(asyncio.get_running_loop(), self._on_signal)
        if self._supervisor.is_present:
            background.run("reporting to the supervisor", self._report_status)
        background.run("counting open files", self._count_open_files)
        keep_pauses_short()  # before reading the disk, which creates the most records
        self._until_ready.enter_context(scan_records_once())
        try:
            async with node:
                background.run("waiting until the node is ready", self._notify_when_ready, ends=True)
                await node.wait()
                self._signals.ignore_all_but_stops(asyncio.get_running_loop())
                self._supervisor.notify(STOPPING=1, STATUS="leaving the cluster")
                # Time to flush the disk. It is extended only once, because the flush may hang.
                self._supervisor.extend_timeout(self._load_timeout)
        except UnavailableError:  # stopped during startup, before any peer knew of the node
            self._log.info("node stopped", told=0)
        finally:
            self._signals.ignore_all_but_stops(asyncio.get_running_loop())  # also after an interrupted start
            self._until_ready.close()
            await background.stop()
            self._supervisor.close()
        if node.is_too_small:
            return Exit.CONFIGURATION
        return Exit.STOPPED if node.failure is None else Exit.SUPERSEDED

    def _on_signal(self, number: signal.Signals) -> None:
        # Logrotate sends these, since other servers reopen their logs on them
        if number in USER_SIGNALS:
            self._log.info("signal ignored", signal=number.name)
        elif number in STOP_SIGNALS:
            if number is signal.SIGINT and self._node.health().started:  # the systemd unit's RestartKillSignal
                self._node.engine.announce_restart()
            self._node.request_stop(number.name)
        elif self._terminal and not has_terminal():
            self._node.request_stop("its terminal was closed")
        else:
            self._background.run("reloading the configuration", self._reload_config, ends=True)

    # Configuration reload

    async def _reload_config(self) -> None:
        async with self._reloading:
            ready = self._node.health().ready  # the READY=1 after a reload must not mark a starting node as ready
            if ready:
                self._supervisor.notify_reloading()
            try:
                loaded = await asyncio.to_thread(self._load)
                _log_config_warnings(loaded)
                self._apply_config(loaded.config)
                self._node.background.rejected_files.pop(_SETTINGS, None)
            except ConfigError as error:
                self._node.background.rejected_files[_SETTINGS] = str(error)
                self._log.error("rejected the new configuration; the node keeps the old one", error=str(error))
            finally:
                if ready:
                    self._supervisor.notify(READY=1)

    def _apply_config(self, config: Config) -> None:
        changed = {
            name: getattr(config, name) for name in SETTINGS if getattr(config, name) != getattr(self._config, name)
        }
        live = {name: value for name, value in changed.items() if SETTINGS[name].live}
        waiting = ", ".join(name for name in changed if name not in live)
        refused = ""
        for name, value in list(live.items()):
            try:
                LIVE[name](self._node, config)
            except ProtocolError as error:
                del live[name]
                refused = f"{name}: {error}; reload again"
            else:
                self._config = dataclasses.replace(self._config, **{name: value})
        logs.configure(config.log_format, "info")  # log the result at any log level
        self._log.info(
            "configuration reloaded",
            changed=", ".join(live) or "nothing",
            **({"changes_when_started_again": waiting} if waiting else {}),
            **({"refused": refused} if refused else {}),
        )
        logs.configure(config.log_format, config.log_level)

    # Supervisor notifications

    async def _notify_when_ready(self) -> None:
        with suppress(UnavailableError):  # the node is stopping
            await self._node.wait_ready()
            self._until_ready.close()
            self._supervisor.notify(READY=1)
            engine = self._node.engine
            cycles = FrozenCycles(partial(_count_records, engine), lambda: engine.writes.capacity.is_short_of_memory)
            self._background.run("collecting frozen garbage", cycles.run)

    async def _report_status(self) -> None:
        """Periodically feed the supervisor's watchdog, and report the node's status."""
        watchdog = self._supervisor.watchdog
        while True:
            if watchdog is not None:
                self._supervisor.notify(WATCHDOG=1)
            if self._node.health().is_loading:
                self._supervisor.extend_timeout(self._load_timeout)
            self._supervisor.notify(STATUS=self._status_text())
            await asyncio.sleep(min(REPORT_INTERVAL, (watchdog or REPORT_INTERVAL * 3) / 3))

    async def _count_open_files(self) -> None:
        """Warn when the process runs out of file descriptors, because gRPC then closes new connections silently."""
        limit = current_file_limit()
        has_warned = False
        while True:
            is_short = is_short_of_files(limit)
            if is_short and not has_warned:
                self._log.warning("out of file descriptors: new connections are refused", limit=limit, see="ulimit -n")
            has_warned = is_short
            await asyncio.sleep(REPORT_INTERVAL)

    def _status_text(self) -> str:
        health = self._node.health()
        if not health.started:
            return "starting: reading the data directory" if self._config.data_dir else "starting"
        engine, problem = self._node.engine, self._node.running.disk.problem
        members, alive = count_members(engine)
        come = f"; {engine.store.live_count:,} records so far" if health.is_loading else ""
        disk = f"; the disk is failing: {problem}" if problem else ""
        return f"{health.description.removeprefix('is ')}; {alive} of {members} members alive{come}{disk}"


def _count_records(engine: Engine) -> int:
    return sum(usage.records for usage in engine.store.usage.by_type().values())


def _configure_log(_: BareNode, config: Config) -> None:
    logs.configure(config.log_format, config.log_level)


def _require_started(node: BareNode) -> None:
    if not node.health().started:
        raise NotReadyError("the node has not started yet")


def _set_initial_voters(node: BareNode, config: Config) -> None:
    _require_started(node)
    node.driver.step(partial(node.engine.set_initial_voters, frozenset(config.initial_voters)))


def _set_tags(node: BareNode, config: Config) -> None:
    _require_started(node)
    node.driver.step(partial(node.engine.set_tags, dict(config.tags)))


LIVE: dict[str, Callable[[BareNode, Config], None]] = {
    "tags": _set_tags,
    "initial_voters": _set_initial_voters,
    "log_format": _configure_log,
    "log_level": _configure_log,
}
"""How a running node applies a new value of each `live` setting."""


def _log_config_warnings(loaded: Loaded) -> None:
    """Log the values that look like errors."""
    for warning in loaded.warnings:
        logs.get_logger(node_id=loaded.config.node_id).warning("a setting may be wrong", what=warning)


def _export_traces(config: Config) -> AbstractContextManager[None]:
    """Return a context that exports traces, if tracing is enabled."""
    if config.tracing == "off":
        return nullcontext()
    return export_spans(config.node_id)


class _GcFreezer:
    def __init__(self) -> None:
        self._begun = 0.0

    def __call__(self, phase: str, info: dict[str, Any]) -> None:
        if info["generation"] != _OLDEST_GC_GENERATION:
            return
        if phase == "start":
            self._begun = time.perf_counter()
        elif time.perf_counter() - self._begun > SLOW_GC_SECONDS:
            gc.freeze()


def _freeze_loaded_records(phase: str, info: dict[str, Any]) -> None:
    if phase == "stop" and info["collected"] < STARTUP_GC_THRESHOLD // 10:
        gc.freeze()


@contextmanager
def scan_records_once() -> Iterator[None]:
    """While the heap only grows, freeze the survivors of every collection, instead of scanning each several times."""
    thresholds = gc.get_threshold()
    gc.set_threshold(STARTUP_GC_THRESHOLD)
    gc.callbacks.append(_freeze_loaded_records)
    try:
        yield
    finally:
        gc.callbacks.remove(_freeze_loaded_records)
        gc.set_threshold(*thresholds)


def keep_pauses_short() -> None:
    """Keep garbage collector pauses short. This affects the whole process, so an embedded node must not call it.

    The collector scans every record, although no record is part of a cycle. With a million records, a full collection
    stalls the node for half a second, and dozens of them run while that many records arrive. So full collections run
    early, and after a slow one all survivors are frozen with `gc.freeze`. Reference counting still frees them, and
    `FrozenCycles` frees those that later become cyclic garbage.
    """
    gc.collect()
    gc.freeze()
    gc.set_threshold(*GC_THRESHOLDS)
    gc.callbacks.append(_GcFreezer())


def run(loaded: Loaded, load: Callable[[], Loaded], signals: Signals) -> Exit:
    """Run a node in this process until a signal or `Leave` stops it."""
    share_one_heap()
    config = loaded.config
    logs.configure(config.log_format, config.log_level)
    logs.take_over_stderr()
    log = logs.get_logger(node_id=config.node_id)
    if loaded.ignored:
        log.info(
            "ignored variables that Kubernetes or Docker set for a service named gossip",
            names=", ".join(loaded.ignored),
        )

    _log_config_warnings(loaded)
    raise_file_limit()

    async def main() -> Exit:
        return await Process(loaded, load, signals).run()

    try:
        with _export_traces(config):
            return run_loop(main())
    except ConfigError as error:
        for mistake in str(error).splitlines():
            logs.write(logs.format_start_error(mistake, config.log_format))
        return Exit.NOT_NOW if isinstance(error, NotNowError) else Exit.CONFIGURATION
    except Exception as error:
        log.critical("the node has failed", exc_info=error)
        return Exit.FAILED
