"""Builds the text files of a bug report. They contain no client data and no secrets."""

import asyncio
import dataclasses
import io
import json
import platform
import sqlite3
import sys
import traceback
from collections.abc import AsyncIterator
lazy from importlib import metadata

from google.protobuf import json_format
from google.protobuf.message import Message

from gossip_grpc.core.members.membership import MemberState
from gossip_grpc.node.server.diagnostics.redaction import redact_document, redact_event, redact_metrics
from gossip_grpc.node.server.running_node import RunningNode
from gossip_grpc.node.wire import members
from gossip_grpc.process.runtime import logs
from gossip_grpc.process.runtime.tasks import run_in_daemon_thread
from gossip_grpc.version import __version__

MAX_EXPLAINED_MEMBERS = 200
"""Maximum members to explain. Those that are not alive come first."""

MAX_TASKS = 300
"""Maximum tasks whose stacks are included."""

MAX_FILE_LENGTH = 2 << 20
"""Maximum characters of the log, whose end is kept, and of the stack traces."""


async def report_files(node: RunningNode, status: Message) -> AsyncIterator[tuple[str, str]]:
    """Yield the name and contents of each file, building them lazily."""
    yield "versions.txt", await run_in_daemon_thread("read versions", _versions_report)
    yield "status.json", json.dumps(redact_document(json_format.MessageToDict(status)), indent=2)
    yield "configuration.json", _config_report(node)
    yield "members.json", _members_report(node)
    yield "metrics.txt", await _metrics_report(node)
    yield "log.txt", "\n".join(logs.render_recent_events(redact_event))[-MAX_FILE_LENGTH:]
    stacks = _tasks_report() + await run_in_daemon_thread("read stacks", _threads_report)
    yield "tasks.txt", stacks[:MAX_FILE_LENGTH]


def _versions_report() -> str:
    """List the versions of the runtime and the dependencies, by distribution name."""
    lines = [
        f"gossip-grpc {__version__}",
        f"python {sys.version}",
        f"system {platform.platform()}",
        f"sqlite {sqlite3.sqlite_version}",
    ]
    packages = (
        "grpcio",
        "protobuf",
        "structlog",
        "cryptography",
        "xxhash",
        "h11",
        "prometheus-client",
        "uvloop",
        "ngh2",
    )
    for name in packages:
        try:
            lines.append(f"{name} {metadata.version(name)}")
        except metadata.PackageNotFoundError:
            lines.append(f"{name}: not installed")
    return "\n".join(lines)


def _config_report(node: RunningNode) -> str:
    """Dump the settings. They hold only the paths of keys, certificates and tokens, so no secret is included."""
    config = node.config
    values = {field.name: getattr(config, field.name) for field in dataclasses.fields(config)}
    return json.dumps(values, indent=2, default=str)


def _members_report(node: RunningNode) -> str:
    engine, now, complaints = node.engine, node.driver.now(), node.driver.errors.list_recent()
    names = sorted(
        engine.store.members(), key=lambda name: (engine.view.membership.status(name) is MemberState.ALIVE, name)
    )
    explained = [
        json_format.MessageToDict(members.explain_member(engine, name, now, complaints))
        for name in names[:MAX_EXPLAINED_MEMBERS]
    ]
    return json.dumps({"members": len(names), "explained": redact_document(explained)}, indent=1)


async def _metrics_report(node: RunningNode) -> str:
    """A node without an HTTP port loads this code only now, from files that may belong to another release."""
    try:
        await node.import_metrics()
        return redact_metrics(node.metrics())
    except (ImportError, AttributeError) as error:
        return f"# no metrics ({type(error).__name__}); if the package was replaced, restart the node\n"


def _tasks_report() -> str:
    """Dump the stack of each task."""
    text = io.StringIO()
    tasks = sorted(asyncio.all_tasks(), key=lambda task: task.get_name())
    text.write(f"{len(tasks)} tasks\n")
    for task in tasks[:MAX_TASKS]:
        text.write(f"\n{task.get_name()}\n")
        for frame in task.get_stack(limit=8):  # `print_stack` fails on gRPC's own frames, which have no source lines
            text.write(f"  {frame.f_code.co_filename}:{frame.f_lineno} {frame.f_code.co_qualname}\n")
    return text.getvalue()


def _threads_report() -> str:
    """Dump the stack of each thread. This reads source files, and imports modules."""
    text = io.StringIO()
    for number, frame in sys._current_frames().items():  # noqa: SLF001  there is no other way
        text.write(f"\nthread {number}\n{''.join(traceback.format_stack(frame, limit=12))}")
    return text.getvalue()
