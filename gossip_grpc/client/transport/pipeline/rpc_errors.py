"""The failures of pipelined calls, in the form of gRPC's errors."""

from typing import Any

import grpc
import grpc.aio
from google.rpc.status_pb2 import Status

STREAM_BROKEN_MESSAGE, CHANNEL_CLOSED_MESSAGE, DEADLINE_MESSAGE = (
    "the pipeline stream has ended",
    "Channel closed!",
    "Deadline Exceeded",
)
UNDECODABLE_MESSAGE = "the response cannot be decoded"
"""Messages of errors that originate in the client."""

_CODES: dict[int, grpc.StatusCode] = {code.value[0]: code for code in grpc.StatusCode}


class PipelineRpcError(grpc.RpcError):
    """The failure of a pipelined call, with the interface of gRPC's own errors."""

    def __init__(self, code: grpc.StatusCode, details: str, trailer: Any = ()) -> None:
        super().__init__(details)
        self._status = code, details, trailer

    def code(self) -> grpc.StatusCode:
        return self._status[0]

    def details(self) -> str:
        return self._status[1]

    def trailing_metadata(self) -> Any:
        return self._status[2]


def describe_stream_failure(failure: Any) -> str:
    """Return the error message for the calls of a broken stream. Their outcome is unknown, whatever its status."""
    return (
        failure.details() or STREAM_BROKEN_MESSAGE
        if failure.code() is grpc.StatusCode.UNAVAILABLE
        else STREAM_BROKEN_MESSAGE
    )


def to_rpc_status(status: Status) -> tuple[grpc.StatusCode, str, Any]:
    """Convert a node's status into the code, details and trailing metadata of a gRPC error."""
    trailer = (("grpc-status-details-bin", status.SerializeToString()),)
    return _CODES.get(status.code, grpc.StatusCode.UNKNOWN), status.message, trailer
