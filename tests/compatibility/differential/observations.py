"""Turns results into plain data that is the same in two runs."""

import dataclasses
import re
import time
from collections.abc import Sequence
from datetime import datetime

import grpc
from google.rpc import error_details_pb2
from grpc_status import rpc_status

VARYING = re.compile(
    r"(.*_)?(clock|generation|sequence|incarnation|version|token|hash|fingerprint|id|bytes|number|at|seconds)"
    r"|clocks|root_clocks|rank|phi|detail|since|uptime|cursor"
)
"""The names of the fields that differ between two runs. Only their presence is compared."""

SECONDS = "about seconds"
"""The key of a time, which is compared with a margin."""

STABLE = {"node_id", "request_id", "node_ids"}

STATUS_FIELDS = {
    "node_id",
    "cluster",
    "ready",
    "members",
    "members_alive",
    "client_engine",
    "problems",
    "only_at_node",
    "only_at_site",
}
"""The other fields of a status are measurements, of which only the names are compared."""

OVERLOAD_PROBLEMS = "This node is slow", "This node is saturated"
"""These depend on the other tests that share the machine."""


def convert_time(value, name):
    """Return the seconds of a duration, or those from now to a point in time; None for any other value."""
    if hasattr(value, "ToNanoseconds"):
        return value.ToNanoseconds() / 1e9 - (time.time() if value.DESCRIPTOR.name == "Timestamp" else 0)
    if name.endswith("_at") and isinstance(value, str):
        return datetime.fromisoformat(value).timestamp() - time.time()
    if not isinstance(value, int | float):
        return None
    if value and name.endswith(("_at", "unix_milliseconds")):
        return value / (1 if name.endswith("_at") else 1000) - time.time()
    return value if name.endswith(("_after", "_after_seconds")) else None


def describe(value, name=""):
    """Turn a message, a result or JSON into plain data. An absent field is None, so that it is no added field later."""
    if (seconds := convert_time(value, name)) is not None:
        return {SECONDS: seconds}
    if name.endswith("address") and isinstance(value, str):
        return re.sub(r":\d+$", ":PORT", value)
    is_free_text = name in ("cause", "problem", "dot", "origin") and isinstance(value, str)
    if is_free_text or (name not in STABLE and VARYING.fullmatch(name)):
        return "present" if value is not None else None
    if hasattr(value, "DESCRIPTOR"):
        return {
            field.name: describe(getattr(value, field.name), field.name)
            if not field.has_presence or value.HasField(field.name)
            else None
            for field in value.DESCRIPTOR.fields
        }
    if hasattr(value, "_asdict"):
        value = value._asdict()
    if dataclasses.is_dataclass(value):
        value = {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    if hasattr(value, "items"):
        return {key: describe(item, key) for key, item in value.items()}
    if isinstance(value, str | int | float | None):
        return value
    if isinstance(value, bytes):
        return value.hex()
    if isinstance(value, set | frozenset):
        return sorted(value)
    return [describe(item) for item in value] if isinstance(value, Sequence) else type(value).__name__


def describe_status(status):
    found = {name: value if name in STATUS_FIELDS else "present" for name, value in describe(status).items()}
    problems = [one for one in found["problems"] if not one.startswith(OVERLOAD_PROBLEMS)]
    return found | {"problems": [re.sub(r"\d[\d,.:-]*", "N", problem) for problem in problems]}


def describe_error(error):
    """Messages may be reworded, so only their code and reason count."""
    if not isinstance(error, grpc.RpcError):
        reason = getattr(error, "reason", None)
        return {"classes": {one.__name__: True for one in type(error).__mro__}, "reason": reason and str(reason)}
    info = error_details_pb2.ErrorInfo()
    for detail in getattr(rpc_status.from_call(error), "details", ()):
        detail.Unpack(info)
    return {"code": error.code().name, "reason": info.reason}
