"""Imports the modules that few nodes need, without stalling the event loop.

A `lazy import` resolves at its first use, which reads files and can take longer than a peer waits for a probe. So a
running node first awaits `import_in_thread`. Whatever the configuration needs is imported during the start instead.
"""

from functools import partial
from importlib import import_module

from gossip_grpc.process.runtime.tasks import run_in_daemon_thread

_imported: set[str] = set()
"""Unlike `sys.modules`, this lacks a module that another thread is still importing."""


async def import_in_thread(module: str) -> None:
    """Import a module, so that a `lazy import` of it resolves immediately."""
    if module not in _imported:
        await run_in_daemon_thread(f"import {module}", partial(import_module, module))
        _imported.add(module)
