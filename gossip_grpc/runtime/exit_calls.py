"""Recognizes `os._exit(run_job())` in a program's bytecode.

Python looks `os._exit` up before it runs the job, so replacing the function once the job has a buffer is too late.
"""

from __future__ import annotations

import dis
import inspect
from functools import lru_cache
from types import CodeType

_CALLS = "CALL", "CALL_KW", "CALL_FUNCTION_EX"


def may_run_job_inside_exit() -> bool:
    """Whether a running function or module of this thread, or a function defined in one, has such an expression."""
    frame = inspect.currentframe()
    while frame is not None:
        if _has_call_inside_exit(frame.f_code):
            return True
        frame = frame.f_back
    return False


def _has_call_inside_exit(code: CodeType) -> bool:
    if "_exit" in code.co_names and _has_nested_call(code):
        return True
    return any(_has_call_inside_exit(inner) for inner in code.co_consts if isinstance(inner, CodeType))


@lru_cache(maxsize=32)
def _has_nested_call(code: CodeType) -> bool:
    """A call begins at the same place in the source as its function, and the calls of its arguments run before it."""
    has_inner_call: dict[object, bool] = {}  # by the start of each `_exit` that has not been called yet
    for instruction in dis.get_instructions(code):
        start = instruction.positions and (instruction.positions.lineno, instruction.positions.col_offset)
        if instruction.opname.startswith("LOAD") and instruction.opname != "LOAD_CONST":
            if instruction.argval == "_exit":
                has_inner_call[start] = False
        elif instruction.opname in _CALLS:
            if has_inner_call.pop(start, False):
                return True
            has_inner_call = dict.fromkeys(has_inner_call, True)
    return False
