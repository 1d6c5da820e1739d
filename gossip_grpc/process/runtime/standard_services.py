"""The modules of gRPC's health and reflection services, which the rest of the package imports from here.

Many releases of their packages declare an older protobuf than their generated code demands. If an application pins
protobuf, pip therefore installs a combination that fails protobuf's version check. Excluding those versions would lock
out the applications that pin a matching set. The two schemas use nothing that any supported runtime lacks.
"""

from __future__ import annotations

import os
from importlib import import_module
from typing import Any

from google.protobuf.runtime_version import VersionError

__all__ = ["health_pb2", "health_pb2_grpc", "import_reflection"]

_SKIP_VARIABLES = ("TEMPORARILY_DISABLE_PROTOBUF_VERSION_CHECK", "TEMORARILY_DISABLE_PROTOBUF_VERSION_CHECK")
"""Protobuf's own switch for that check. Version 5.27 misspells it."""


def _import_schema(name: str) -> None:
    try:
        import_module(name)
    except VersionError:
        os.environ.update(dict.fromkeys(_SKIP_VARIABLES, "true"))
        try:
            import_module(name)
        finally:
            for variable in _SKIP_VARIABLES:
                del os.environ[variable]


def import_reflection() -> tuple[Any, Any]:
    """Return the modules `reflection` and `reflection_pb2`. Only a node may load them.

    grpclib has its own copy of their schema, and protobuf rejects the second one in a process.
    """
    _import_schema("grpc_reflection.v1alpha.reflection_pb2")
    from grpc_reflection.v1alpha import reflection, reflection_pb2  # noqa: PLC0415  see above

    return reflection, reflection_pb2


_import_schema("grpc_health.v1.health_pb2")

from grpc_health.v1 import health_pb2, health_pb2_grpc  # noqa: E402  they need the schema
