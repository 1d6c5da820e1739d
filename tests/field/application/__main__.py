"""Usage: python -m tests.field.application SETTINGS_AS_JSON. Each line on stdin is a command, which gets a `done`."""

import asyncio
import json
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack

from gossip_grpc import AsyncClient
from tests.field.application.data import Data
from tests.field.application.operations import Operations
from tests.field.application.programs import Programs
from tests.field.application.recorder import Recorder, Settings
from tests.field.application.services import REPLACEMENTS, Callers, Instances, Lookups

THREADS = 200
"""Enough that blocking calls never wait for a thread, even if all of them hang until their timeout."""


async def main(settings: Settings) -> None:
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(THREADS))
    async with AsyncExitStack() as stack, asyncio.TaskGroup() as tasks:
        recorder, client = Recorder(tasks), AsyncClient.from_env()
        data, operations = Data(settings, recorder, client), Operations(settings, recorder, client)
        callers = Callers(recorder, client)
        instances = Instances(settings, recorder, callers.send_burst)
        lookups = Lookups(settings, recorder, client)

        async def start() -> None:
            await data.start(stack)
            await instances.start()
            await Programs(settings, recorder, lookups).start()
            await operations.start(stack)
            lookups.start()
            await callers.start(stack)

        async def deploy() -> None:
            await instances.recreate_billing()
            for _ in range(REPLACEMENTS):
                await instances.replace_shop()

        commands = {
            "start": start,
            "resume": recorder.resume,
            "pause": recorder.pause,
            "deploy": deploy,
            "replace": instances.replace_shop,
            "job": operations.run_job,
            "import": data.import_catalogue,
        }
        while command := (await asyncio.to_thread(sys.stdin.readline)).strip():
            await commands[command]()
            recorder.send(done=command)
        raise SystemExit("the harness has exited")


asyncio.run(main(Settings(**json.loads(sys.argv[1]))))
