"""Lets a package import its public names on first use, so that a short command loads only the modules that it needs."""

import sys
from collections.abc import Callable, Sequence
from importlib import import_module
from importlib.util import find_spec
from typing import Any


def export_lazily(package: str, modules: Sequence[str]) -> tuple[Callable[[str], Any], Callable[[], list[str]]]:
    """Return a package's `__getattr__` and `__dir__`. A name in `__all__` comes from the first module that has it."""
    namespace = vars(sys.modules[package])

    def find_attribute(name: str) -> Any:
        try:
            if name in namespace["__all__"]:
                for module in modules:
                    if hasattr(found := import_module(module, package), name):
                        return namespace.setdefault(name, getattr(found, name))
            elif name.isidentifier() and find_spec(f"{package}.{name}"):
                return import_module(f"{package}.{name}")
        except AttributeError as error:  # Python would discard it, and report only "cannot import name"
            raise ImportError(f"importing {package}.{name} failed: {error}") from error
        raise AttributeError(f"module {package!r} has no attribute {name!r}")

    return find_attribute, lambda: sorted({*namespace, *namespace["__all__"]})
