"""Derives random numbers from a test's seed, and makes the order of sets independent of memory addresses."""

import itertools
import os
import pkgutil
import random
from importlib import import_module

_NODE_PACKAGES = "calls conditions copies discovery embedding fleet history peers queries server watch web"

PACKAGES = ("client", *(f"node.{name}" for name in _NODE_PACKAGES.split()))
"""The packages that keep their own objects in sets. The core has no such sets, or the simulator would not repeat."""

_entropy = random.Random()
_hashes = [itertools.count()]


def hash_by_first_use(instance):
    try:
        return object.__getattribute__(instance, "_first_use")
    except AttributeError:
        object.__setattr__(instance, "_first_use", number := next(_hashes[0]))
        return number


def restart(seed):
    _entropy.seed(f"entropy {seed}")
    random.seed(seed)
    _hashes[0] = itertools.count()


def install():
    seed = random.Random.seed
    random.Random.seed = lambda self, a=None, version=2: seed(self, _entropy.random() if a is None else a, version)
    os.urandom = _entropy.randbytes
    for name in ("random", "getrandbits", "randbytes"):
        setattr(random.SystemRandom, name, getattr(_entropy, name))


def replace_hashes():
    for kind in _list_classes():
        if kind.__hash__ is object.__hash__:
            kind.__hash__ = hash_by_first_use if kind.__dictoffset__ else lambda _: 0


def _list_classes():
    from gossip_grpc.errors import ConfigError  # noqa: PLC0415  the package must load after `install`

    for package in (import_module(f"gossip_grpc.{name}") for name in PACKAGES):
        for found in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            try:
                members = vars(import_module(found.name)).values()
            except ImportError, ConfigError:  # it needs an extra
                continue
            yield from (one for one in members if isinstance(one, type) and one.__module__ == found.name)
