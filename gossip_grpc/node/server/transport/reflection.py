"""Server reflection that also resolves methods, and includes the schema's comments. grpcio-reflection does neither."""

from collections.abc import AsyncIterator, Iterable
from functools import cache
from typing import Any

from google.protobuf import descriptor_pool
from google.protobuf.descriptor_pb2 import FileDescriptorProto

# A client must not import these: grpclib has its own copy of their schema, and protobuf rejects a second one.
from grpc_reflection.v1alpha import reflection

from gossip_grpc.process.runtime.late_imports import import_in_thread
lazy from gossip_grpc.gen.comments import COMMENTS


class ReflectionServicer:
    """Serves ServerReflection for a listener that has the services `names`."""

    def __init__(self, names: Iterable[str]) -> None:
        pool: Any = _PoolWithMethods()
        self._stock: Any = reflection.aio.ReflectionServicer(names, pool)

    async def ServerReflectionInfo(self, requests: AsyncIterator[Any], context: Any) -> AsyncIterator[Any]:
        await import_in_thread("gossip_grpc.gen.comments")
        async for response in self._stock.ServerReflectionInfo(requests, context):
            if files := response.file_descriptor_response.file_descriptor_proto:
                files[:] = list(map(_add_comments, files))
            yield response


class _PoolWithMethods:
    """The default descriptor pool, in which the name of a method is a symbol too."""

    def __getattr__(self, name: str) -> Any:
        return getattr(descriptor_pool.Default(), name)

    def FindFileContainingSymbol(self, symbol: str) -> Any:
        pool = descriptor_pool.Default()
        try:
            return pool.FindMethodByName(symbol).containing_service.file
        except KeyError:
            return pool.FindFileContainingSymbol(symbol)


@cache  # bounded by the files in the pool
def _add_comments(serialized: bytes) -> bytes:
    file = FileDescriptorProto.FromString(serialized)
    for line, (path, comment) in enumerate(COMMENTS.get(file.name, {}).items()):
        # A location needs a span, by which tools order the declarations.
        file.source_code_info.location.add(path=path, span=(line, 0, 1), leading_comments=comment)
    return file.SerializeToString()
