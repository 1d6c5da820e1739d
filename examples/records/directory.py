"""A directory of users that admins at several sites edit at the same time.

users/ID/exists    the user exists while this key does
users/ID/FIELD     one key for each field, so that edits of different fields never conflict
logins/LOGIN       the ID of the user with that login, which keeps logins unique
"""

import secrets
from collections import defaultdict
from collections.abc import Mapping

from gossip_grpc import Client
from gossip_grpc.client import Dot, Entry

User = Mapping[str, Entry]
"""A user as an admin has seen it: the entry of each field."""


class Directory:
    """Any site edits fields, also offline. Only the office changes logins, with conditions that its voters decide."""

    def __init__(self, client: Client) -> None:
        self.kv = client.kv

    def list_users(self) -> dict[str, User]:
        """Return the users by ID. The fields of a deleted user may remain, if another site has edited them."""
        users: dict[str, dict[str, Entry]] = defaultdict(dict)
        for entry in self.kv.list("users/"):
            _, user_id, field = entry.key.split("/")
            users[user_id][field] = entry
        return {user_id: user for user_id, user in users.items() if "exists" in user and "login" in user}

    def create_user(self, login: str, **fields: str) -> Mapping[str, Dot]:
        user_id = secrets.token_hex(8)
        keys = {f"users/{user_id}/{field}": text for field, text in {"exists": "yes", "login": login, **fields}.items()}
        return self.kv.apply(conditions={f"logins/{login}": None}, put={f"logins/{login}": user_id, **keys}).dots

    def edit_field(self, user_id: str, field: str, text: str) -> dict[str, Dot]:
        """A plain put. Of two concurrent edits, the history keeps the one that loses."""
        key = f"users/{user_id}/{field}"
        return {key: self.kv.put(key, text).dots[-1]}

    def rename_user(self, user_id: str, user: User, login: str) -> Mapping[str, Dot]:
        old = user["login"]
        return self.kv.apply(
            conditions={user["exists"].key: user["exists"], old.key: old, f"logins/{login}": None},
            put={old.key: login, f"logins/{login}": user_id},
            delete=[f"logins/{old.value!s}"],
        ).dots

    def delete_user(self, user: User) -> Mapping[str, Dot]:
        """Delete a user, unless a field has changed since the admin saw it."""
        seen = {entry.key: entry for entry in user.values()}
        return self.kv.apply(conditions=seen, delete=[*seen, f"logins/{user['login'].value!s}"]).dots
