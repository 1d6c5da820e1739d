"""Counts work instead of time, so that a test of costs gives the same result on a loaded machine."""

import sys
from contextlib import contextmanager
from types import SimpleNamespace


@contextmanager
def count_work():
    """Yield an object whose `lines` are the lines of Python that this thread executes in the block.

    Those lines do not count for coverage, which needs the same hook.
    """
    work, previous = SimpleNamespace(lines=0), sys.gettrace()

    def trace(_frame, event, _argument):
        work.lines += event == "line"
        return trace

    sys.settrace(trace)
    try:
        yield work
    finally:
        sys.settrace(previous)
