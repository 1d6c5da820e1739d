"""A guarded command on a system without a shell. tests/cli/test_lock.py has the usual case."""

import subprocess
import sys

import pytest

from tests.support.processes import DEADLINE

pytestmark = pytest.mark.real

WRAPPER = """
import sys, time
from gossip_grpc.common.platforms import process_tree
process_tree._SHELL = "/no/shell"
command = process_tree.ProcessTree([sys.executable, "-uc", sys.argv[1]])
while True:
    command.scan_if_due()
    time.sleep(0.1)
"""


@pytest.mark.parametrize("first", ["pass", "os.setpgid(0, 0)"], ids=["plain", "own group"])
def test_a_killed_wrapper_takes_its_command_with_it_without_a_shell(first):
    # The first sleep lets the wrapper find a new group, which it looks for once a second.
    script = f"import os, time; {first}; time.sleep(2); print('up'); time.sleep(10); print('survived')"
    with subprocess.Popen([sys.executable, "-c", WRAPPER, script], stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout.readline() == "up\n"
        process.kill()
        assert process.communicate(timeout=DEADLINE)[0] == ""  # the command has the same pipe
