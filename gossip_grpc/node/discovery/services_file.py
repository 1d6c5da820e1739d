"""Keeps the services of the node's services file (`definitions.py`) in its table."""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial

from gossip_grpc.common.consul_files import SUFFIXES, Texts
from gossip_grpc.errors import ConfigError, NotReadyError, ProtocolError
from gossip_grpc.node.discovery import definitions
from gossip_grpc.node.discovery.registry import Registry
from gossip_grpc.node.discovery.state import Definition
from gossip_grpc.process.runtime.logs import get_logger
from gossip_grpc.process.runtime.tasks import TaskSupervisor, run_in_daemon_thread

FILE_POLL_INTERVAL = 1.0
"""Seconds between reads of the file. A change applies after two identical reads, in case the file is being written."""

FILE_READ_TIMEOUT = 10.0
"""Seconds after which a slow read of the file is reported."""


class ServicesFile:
    """Keeps the services of a file registered. If the file becomes invalid, the previous services stay registered.

    Args:
        address: returns the current default address of services.
        background: the node's task supervisor, which records rejected files.
    """

    def __init__(
        self, path: str, address: Callable[[], Awaitable[str]], registry: Registry, background: TaskSupervisor
    ) -> None:
        self._path = path
        self._address = address
        self._registry = registry
        self._content: Texts | None = None
        self._applied: tuple[Texts, str] | None = None
        self._rejected: tuple[tuple[Texts, str], str] | None = None
        self._is_ready = False
        self._applying = asyncio.Lock()
        self._reading: asyncio.Future[Texts] | None = None
        self._refused = background.rejected_files
        self._log = get_logger(node_id=background.node_id)
        registry.reload_file = self.reload

    async def watch_file(self, ready: Callable[[], Awaitable[object]]) -> None:
        """Wait for `ready`, which returns once the node accepts writes, and then poll the file until cancelled."""
        await ready()
        self._is_ready, logged = True, ""
        while True:
            problem = ""
            try:
                await self._poll_file()
            except (ConfigError, ProtocolError) as error:
                problem = str(error)
            if problem:
                self._refused[self._path] = problem
            else:
                self._refused.pop(self._path, None)
            if problem not in ("", logged):
                self._log.error(
                    "cannot load the services file; keeping the previous services and retrying", error=problem
                )
            logged = problem
            await asyncio.sleep(FILE_POLL_INTERVAL)

    async def reload(self) -> None:
        """Apply the file now, because its writer says that it is complete. Raises ConfigError or ProtocolError."""
        if not self._is_ready:
            raise NotReadyError("the node is still starting, and will then read its services file")
        await self._poll_file(is_complete=True)

    async def _poll_file(self, *, is_complete: bool = False) -> None:
        """Apply a changed file or address."""
        async with self._applying:
            before, self._content = self._content, await self._read_file()
            present = self._content, await self._address()
            is_settled = is_complete or self._applied is None or self._content == before
            if present == self._applied or not is_settled:
                return
            if not is_complete and self._applied is not None:
                _reject_emptied_files(self._applied[0], self._content)
            found, ignored = await self._parse(present)
            if self._registry.is_closed:
                return
            self._registry.set_address(present[1])
            self._registry.step(partial(self._registry.state.apply_file, found))
            self._applied = present
        for part in ignored:
            self._log.warning("ignoring a part of Consul's files", part=part)
        self._log.info("registered the services of a file", file=self._path, services=len(found) - 1)

    async def _parse(self, present: tuple[Texts, str]) -> tuple[list[Definition], list[str]]:
        """A large folder takes seconds, so parse it in a thread, and an invalid one only once."""
        if self._rejected is not None and self._rejected[0] == present:
            raise ConfigError(self._rejected[1])
        parse = partial(definitions.parse_services, self._path, *present)
        try:
            return await run_in_daemon_thread("parse the services file", parse)
        except ConfigError as error:
            self._rejected = present, str(error)
            raise

    async def _read_file(self) -> Texts:
        """Read the file in a thread. While the disk hangs, later calls share that one thread."""
        reading = self._reading = self._reading or run_in_daemon_thread(
            "read the services file", partial(definitions.read_texts, self._path)
        )
        try:
            async with asyncio.timeout(FILE_READ_TIMEOUT):
                return await asyncio.shield(reading)
        except TimeoutError:
            raise ConfigError(
                f"{self._path}: reading it takes more than {FILE_READ_TIMEOUT:g} s; check its disk"
            ) from None
        finally:
            if reading.done():
                self._reading = None


def _reject_emptied_files(applied: Texts, present: Texts) -> None:
    """Consul skips an empty file, but only when it is told to reload. A poll may see the result of a failed write."""
    had_text = {path for path, text in applied if text.strip() and path.endswith(SUFFIXES)}
    for path, text in present:
        if path in had_text and not text.strip():
            raise ConfigError(f"services_file: {path}: has become empty, as if writing it had failed; delete it if not")
