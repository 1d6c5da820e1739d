"""The servers that the checks of both clusters probe, and that a sequence switches."""

import socketserver
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import override

from tests.support.ports import free_ports

VERDICTS = {
    "http": {"200": "passing", "302": "passing", "429": "warning", "503": "critical"},
    "tcp": {"open": "passing", "closed": "critical"},
}
"""The states of each target, the initial one first, with the status that Consul gives its checks."""

GUARDED = {"Method": "POST", "Header": {"X-Probe": ["yes"]}}
"""What a check of the path `/guarded` must send."""


class Targets:
    """An HTTP server and a TCP port.

    Attributes:
        addresses: where each listens.
        states: the current state of each.
    """

    def __init__(self) -> None:
        self.addresses = dict(zip(VERDICTS, free_ports(2), strict=True))
        self.states: dict[str, str] = {}
        self._tcp = ExitStack()

    @contextmanager
    def run(self) -> Iterator[Targets]:
        states = self.states

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                is_refused = self.path == "/guarded" and (self.command, self.headers["X-Probe"]) != ("POST", "yes")
                with suppress(ConnectionError):  # the agent was killed
                    self.send_response(403 if is_refused else 200 if self.path == "/moved" else int(states["http"]))
                    self.send_header("Location", "/moved")
                    self.send_header("Content-Length", "0")
                    self.end_headers()

            do_POST = do_GET  # noqa: N815  the name that http.server calls

            @override
            def log_message(self, *_: object, **__: object) -> None:
                pass

        with self._tcp, _serve(self.addresses["http"], Handler):
            self.reset()
            yield self

    def reset(self) -> None:
        for target, verdicts in VERDICTS.items():
            self.switch(target, next(iter(verdicts)))

    def switch(self, target: str, state: str) -> None:
        if target == "tcp" and state != self.states.get(target):
            self._tcp.close()
            if state == "open":
                self._tcp.enter_context(_serve(self.addresses[target], socketserver.BaseRequestHandler))
        self.states[target] = state


@contextmanager
def _serve(address: str, handler: type[socketserver.BaseRequestHandler]) -> Iterator[None]:
    host, _, port = address.rpartition(":")
    with ThreadingHTTPServer((host, int(port)), handler) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.05,))
        thread.start()
        try:
            yield
        finally:
            server.shutdown()
            thread.join()
