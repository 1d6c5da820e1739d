"""The laboratory: where the protocol is tried, and shown. No node imports it.

`sim/` runs clusters of real engines in virtual time, `epidemics/` has abstract ones from the literature, and `demo/`
runs one of real processes on this machine. `commands/` has the commands of all three.
"""

from __future__ import annotations

import sys
from importlib import import_module
from pkgutil import iter_modules
from types import ModuleType


def rename(former: str, *packages: ModuleType, merged: dict[str, str] | None = None) -> None:
    """Let the modules of packages be imported by a former name. They stay the same: a copy would have other classes.

    `merged` names modules that are gone, each with the one that has its content now.
    """
    modules = {
        found.name: import_module(f"{package.__name__}.{found.name}")
        for package in packages
        for found in iter_modules(package.__path__)
    }
    modules |= {gone: modules[name] for gone, name in (merged or {}).items()}
    for name, module in modules.items():
        sys.modules[f"{former}.{name}"] = module
        setattr(sys.modules[former], name, module)
