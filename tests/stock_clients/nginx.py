"""A real nginx in front of the nodes."""

import asyncio
import contextlib

from tests.support.nodes import until

DRAIN_SECONDS = 4
"""After a reload, nginx aborts the calls that remain on an old connection after this time."""


@contextlib.asynccontextmanager
async def run_nginx(directory, servers):
    """Yield the master process. `servers` goes into the `http` block."""
    (directory / "nginx.conf").write_text(
        f"daemon off; user root; pid nginx.pid; error_log stderr crit; worker_shutdown_timeout {DRAIN_SECONDS}s;"
        f"worker_rlimit_nofile 4096; events {{ worker_connections 4096; }} http {{ access_log off; {servers} }}"
    )
    process = await asyncio.create_subprocess_exec("nginx", "-p", directory, "-c", "nginx.conf", "-e", "stderr")
    try:
        await until((directory / "nginx.pid").exists)
        yield process
    finally:
        process.terminate()
        await process.wait()
