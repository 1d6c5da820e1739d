"""Loads pickles that an earlier release wrote, before a result class had its last fields."""

from __future__ import annotations

from dataclasses import fields
from typing import Any, TypeVar

T = TypeVar("T", bound=type[Any])


def accept_older_pickles(cls: T) -> T:
    """Decorate a frozen dataclass with slots, whose pickled state is the list of its fields."""

    def restore_fields(self: Any, state: list[Any]) -> None:
        for index, field in enumerate(fields(self)):
            object.__setattr__(self, field.name, state[index] if index < len(state) else field.default)

    cls.__setstate__ = restore_fields
    return cls
