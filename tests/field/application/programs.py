"""The application's child processes: `gossip-grpc template`, and the Go program."""

import asyncio
import json
import sys
import time
from functools import partial
from pathlib import Path

from tests.field.application.data import find_tear
from tests.field.application.recorder import Recorder, Result, Settings
from tests.field.application.services import Lookups

TEMPLATE = """\
{"ports": [{% for instance in service("shop") %}{{ instance.port }}{{ "" if loop.last else "," }}{% endfor %}],
 "batch": [{% for one in keys("app/batch/large/").values() %}"{{ one[:8] }}"{{ "" if loop.last else "," }}{% endfor %}]}
"""


class Programs:
    """Runs the child processes, which end with the application's process group."""

    def __init__(self, settings: Settings, recorder: Recorder, lookups: Lookups) -> None:
        self._settings = settings
        self._recorder = recorder
        self._lookups = lookups
        self._rendered = Path(settings.folder, "shop.json")
        self._last_text = ""

    async def start(self) -> None:
        recorder, settings = self._recorder, self._settings
        current, earlier = settings.go_programs
        port = 9_000 + settings.number
        go = await asyncio.create_subprocess_exec(
            current, "serve", settings.address, str(port), stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE
        )
        recorder.send(started=port, service="mailer", at=time.monotonic())
        recorder.run_forever(self._follow_go_program(go))
        recorder.repeat(2.0, partial(self._request_calls, go))
        recorder.repeat(3.0, partial(self._read_with_new_program, current, "get by a new Go client"))
        recorder.repeat(
            3.0, partial(self._read_with_new_program, earlier, "get by a new Go client of the earlier release")
        )
        if settings.number == settings.machines - 1:  # the machine that is farthest from the publisher
            recorder.run_forever(self._run_template())
            recorder.repeat(0.25, self._read_rendered_file)

    async def _request_calls(self, go: asyncio.subprocess.Process) -> None:
        assert go.stdin is not None
        go.stdin.write(b"\n")

    async def _follow_go_program(self, go: asyncio.subprocess.Process) -> None:
        assert go.stdout is not None
        async for line in go.stdout:
            message = json.loads(line)
            if "Ports" in message:
                self._lookups.update("Go watch", "shop", message["Ports"])
            else:
                self._record_go_call(message["Activity"], message)
        raise RuntimeError(f"the Go program has exited with code {await go.wait()}")

    async def _read_with_new_program(self, program: str, activity: str) -> None:
        go = await asyncio.create_subprocess_exec(program, "get", stdout=asyncio.subprocess.PIPE)
        self._record_go_call(activity, json.loads((await go.communicate())[0]))

    def _record_go_call(self, activity: str, call: dict) -> None:
        self._recorder.record(
            activity, Result(call["Problem"], call["Detail"][:200]), time.monotonic() - call["Seconds"]
        )

    async def _run_template(self) -> None:
        source = self._rendered.with_suffix(".j2")
        source.write_text(TEMPLATE)
        command = ("-m", "gossip_grpc", "template", "--retry", str(source), str(self._rendered))
        process = await asyncio.create_subprocess_exec(sys.executable, *command, stdout=asyncio.subprocess.DEVNULL)
        raise RuntimeError(f"the template command has exited with code {await process.wait()}")

    async def _read_rendered_file(self) -> None:
        text = self._rendered.read_text() if self._rendered.exists() else ""
        if text != self._last_text:
            self._last_text, rendered = text, json.loads(text)
            self._lookups.update("template", "shop", rendered["ports"])
            self._recorder.record("template of a large batch", find_tear(rendered["batch"]))
