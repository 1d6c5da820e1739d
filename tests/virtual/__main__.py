"""Usage: python -m tests.virtual [--timings A..B] [PYTEST ARGUMENT...]."""

import os
import sys

# The order of a set of strings is part of a trace, and only a new interpreter can fix that order.
command = [sys.executable, "-m", "pytest", "-p", "tests.virtual.plugin", *sys.argv[1:]]
os.execve(sys.executable, command, os.environ | {"PYTHONHASHSEED": "0"})  # noqa: S606
