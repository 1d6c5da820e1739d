"""Python discards the KeyboardInterrupt of a signal that arrives in a finalizer. `template` must stop regardless."""

import asyncio
import signal
import sys

import pytest

from tests.cli.test_template import running
from tests.support.nodes import until
from tests.support.processes import DEADLINE

pytestmark = pytest.mark.real

SIGNALS_IN_A_FINALIZER = """
import signal, sys
from gossip_grpc.cli import main
from gossip_grpc.cli.template_output import OutputFile

class Garbage:
    def __del__(self):
        OutputFile.write = write
        signal.raise_signal(signal.{name})

write, OutputFile.write = OutputFile.write, lambda *_: Garbage()
signal.signal(signal.SIGINT, signal.{on_sigint})
del sys.argv[1:4]  # python -m gossip_grpc
main()
"""


@pytest.mark.parametrize(("name", "on_sigint"), [("SIGINT", "default_int_handler"), ("SIGTERM", "SIG_IGN")])
async def test_a_signal_that_interrupts_a_finalizer_stops_the_command(node, tmp_path, name, on_sigint):
    wrapper = (sys.executable, "-c", SIGNALS_IN_A_FINALIZER.format(name=name, on_sigint=on_sigint))
    async with running(node, "text", tmp_path / "out", before=wrapper) as process, asyncio.timeout(DEADLINE):
        _, errors = await process.communicate()
    assert process.returncode == 128 + signal.SIGINT
    assert b"Traceback" not in errors


async def test_a_signal_ends_a_long_wait_for_further_changes(node, tmp_path):
    out = tmp_path / "out"
    async with running(node, "{{ key('k', '') }}", out, "--wait", "1h") as process, asyncio.timeout(DEADLINE):
        await until(out.exists)
        await node.kv.put("k", "changed")
        process.terminate()
        assert await process.wait() == 128 + signal.SIGINT
