"""A call as a servicer sees it, for tests that call one without gRPC."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass


@dataclass
class Caller:
    """One without a deadline.

    Attributes:
        token: what it sends to be let in.
        name: what its certificate says.
        host: where the call comes from.
        forwarded: what a proxy says of where it came from.
    """

    token: str = ""
    name: str = ""
    host: str = "127.0.0.1"
    forwarded: str = ""

    def peer(self) -> str:
        return f"ipv4:{self.host}:5000"

    def time_remaining(self) -> float | None:
        return None

    def invocation_metadata(self) -> Iterable[tuple[str, str | bytes]]:
        sent = {"authorization": self.token and f"Bearer {self.token}", "x-forwarded-for": self.forwarded}
        return [(name, value) for name, value in sent.items() if value]

    def auth_context(self) -> Mapping[str, Iterable[bytes]]:
        return {"peer_dns": [self.name.encode()]} if self.name else {}
