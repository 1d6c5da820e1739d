"""Admins who make random changes to the directory, and a check that none of their changes has vanished."""

import random
import secrets
import threading
from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Self

from directory import Directory

from gossip_grpc import Client, ConditionFailedError, GossipError
from gossip_grpc.client import Dot

MAX_USERS = 6
"""So few users that the admins often pick the same one."""


class Admin(threading.Thread):
    """Edits the directory inside a `with` block.

    Attributes:
        writes: the key of each acknowledged write, by its ID.
        outcomes: how many changes of each kind were acknowledged, and how many were rejected or failed.
    """

    def __init__(self, client: Client, *, is_at_office: bool) -> None:
        super().__init__()
        self._is_at_office = is_at_office
        self.writes: dict[Dot, str] = {}
        self.outcomes: Counter[str] = Counter()
        self._directory = Directory(client)
        self._is_done = threading.Event()

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._is_done.set()
        self.join()

    def run(self) -> None:
        while not self._is_done.wait(0.1):
            try:
                kind, dots = self._make_change()
                self.writes |= {dot: key for key, dot in dots.items()}
            except ConditionFailedError:
                kind = "rejected"  # a real admin would now see the other's change
            except GossipError:
                kind = "failed"
            self.outcomes[kind] += 1

    def _make_change(self) -> tuple[str, Mapping[str, Dot]]:
        directory, text = self._directory, secrets.token_hex(4)
        users = directory.list_users()
        if not (users or self._is_at_office):
            return "idle", {}
        if self._is_at_office and random.randrange(MAX_USERS) >= len(users):
            return "created", directory.create_user(text, phone="none")
        user_id, user = random.choice(list(users.items()))
        match random.choices(["edited", "renamed", "deleted"], [12, 3, 1] if self._is_at_office else [1, 0, 0])[0]:
            case "edited":
                return "edited", directory.edit_field(user_id, random.choice(["phone", "title"]), text)
            case "renamed":
                return "renamed", directory.rename_user(user_id, user, text)
        return "deleted", directory.delete_user(user)


def find_missing_writes(writes: Mapping[Dot, str], nodes: Iterable[Client]) -> dict[Dot, str]:
    """Return the acknowledged writes that are neither in the final state nor in the history of one of these nodes."""
    missing = dict(writes)
    for client in nodes:
        for entry in client.kv.list():
            missing.pop(entry.dot, None)
        for key in set(missing.values()):
            for version in client.kv.history(key):
                missing.pop(version.dot, None)
    return missing
