"""Keeps generated protobuf modules working in a process in which all imports are lazy."""

import sys


def import_schemas_eagerly() -> None:
    """Exempt the imports of `_pb2` modules from laziness. For the others, an existing filter still decides.

    Such a module imports the schemas that its own depends on only to register them, and never uses those names. The
    modules of gRPC's status details and of OpenTelemetry do so too, so editing our own would not be enough.
    """
    previous = sys.get_lazy_imports_filter()

    def may_be_lazy(importer: str | None, module: str, names: tuple[str, ...] | None) -> bool:
        return not str(importer).endswith("_pb2") and (previous is None or previous(importer, module, names))

    sys.set_lazy_imports_filter(may_be_lazy)
