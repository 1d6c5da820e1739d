"""Drives a stock Firefox through WebDriver BiDi. Playwright needs commands that only its own build has."""

import itertools
import json
import re
import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

from tests.support.nodes import wait_until
from tests.support.processes import DEADLINE

ENTER = "\ue007"

_PREFERENCES = {"network.proxy.type": 1, "network.proxy.socks": "127.0.0.1", "network.proxy.socks_port": 9}
"""A proxy that does not exist keeps the browser from calling home. Loopback addresses bypass it."""


class Tab:
    """The browser's only tab.

    Attributes:
        errors: the uncaught errors of the page's scripts.
    """

    def __init__(self, socket: Any) -> None:
        self.errors: list[str] = []
        self._socket = socket
        self._ids = itertools.count(1)
        self.send("session.new", capabilities={})
        self.send("session.subscribe", events=["log.entryAdded"])
        self.context = self.send("browsingContext.getTree")["contexts"][0]["context"]

    def send(self, method: str, **parameters: Any) -> Any:
        number = next(self._ids)
        self._socket.send(json.dumps({"id": number, "method": method, "params": parameters}))
        while (message := json.loads(self._socket.recv())).get("id") != number:
            if message["params"].get("type") == "javascript":
                self.errors.append(message["params"]["text"])
        assert message["type"] == "success", message
        return message["result"]

    def open(self, url: str) -> None:
        self.send("browsingContext.navigate", context=self.context, url=url, wait="complete")

    def evaluate(self, expression: str) -> Any:
        found = self.send("script.evaluate", expression=expression, target={"context": self.context}, awaitPromise=True)
        assert found["type"] == "success", found
        return found["result"].get("value")

    def focus(self, selector: str, text: str = "") -> None:
        """Wait for a visible element that contains a text, and focus it if it is a control."""
        matches = f"[...document.querySelectorAll({json.dumps(selector)})]"
        find = f"{matches}.findLast((one) => one.checkVisibility() && one.textContent.includes({json.dumps(text)}))"
        wait_until(lambda: self.evaluate(f"((one) => (one?.focus(), Boolean(one)))({find})"))

    def type(self, selector: str, keys: str, text: str = "") -> None:
        """Press keys in such an element."""
        self.focus(selector, text)
        presses = [{"type": kind, "value": key} for key in keys for kind in ("keyDown", "keyUp")]
        self.send(
            "input.performActions", context=self.context, actions=[{"type": "key", "id": "keys", "actions": presses}]
        )

    def click(self, selector: str, text: str = "") -> None:
        """Click the middle of such a control."""
        self.focus(selector, text)
        box = json.loads(self.evaluate("JSON.stringify(document.activeElement.getBoundingClientRect())"))
        move = {"type": "pointerMove", "x": box["x"] + box["width"] / 2, "y": box["y"] + box["height"] / 2}
        steps = [move, *({"type": kind, "button": 0} for kind in ("pointerDown", "pointerUp"))]
        self.send(
            "input.performActions", context=self.context, actions=[{"type": "pointer", "id": "mouse", "actions": steps}]
        )


@contextmanager
def run_firefox(program: str, profile: Path) -> Iterator[Tab]:
    from websocket import create_connection  # noqa: PLC0415  only this stage needs it

    lines = (f"user_pref({json.dumps(name)}, {json.dumps(value)});\n" for name, value in _PREFERENCES.items())
    (profile / "user.js").write_text("".join(lines))
    log = profile / "firefox.log"
    command = [program, "--headless", "--no-remote", "--profile", str(profile), "--remote-debugging-port", "0"]
    with log.open("w") as output, subprocess.Popen(command, stdout=output, stderr=output) as process:
        try:
            wait_until(lambda: "listening on ws://" in log.read_text())
            [url] = re.findall(r"listening on (ws://\S+)", log.read_text())
            with closing(create_connection(f"{url}/session", timeout=DEADLINE, suppress_origin=True)) as socket:
                yield Tab(socket)
        finally:
            process.terminate()
