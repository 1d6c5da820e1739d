"""A fake servicer context, for tests that call a servicer without gRPC."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass


@dataclass
class Caller:
    """The context of a call without a deadline.

    Attributes:
        token: the bearer token.
        name: the DNS name in the client's certificate.
        host: the client's address.
        forwarded: the value of `x-forwarded-for`.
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
