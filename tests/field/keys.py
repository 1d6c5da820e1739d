"""The cluster key and the client tokens, rotated under load with the steps of docs/security.md."""

import asyncio
import tempfile
from pathlib import Path
from typing import Any

from gossip_grpc import CertificateFiles, ClusterKeyFile
from gossip_grpc.client import AsyncClient
from gossip_grpc.process.security.access import Role, format_entry, new_token
from gossip_grpc.process.security.cluster_key import Authority, new_key, parse_keys

LOADED = 20.0
"""Seconds until every process has loaded a new file: nodes and clients check every five seconds."""

RIGHTS: dict[str, tuple[Role, dict[str, list[str]]]] = {
    "workloads": (Role.WRITE, {}),
    "application": (Role.WRITE, {}),
    "guest": (Role.READ, {"prefixes": ["keys/"]}),
}


class Keys:
    """The credential files that nodes and clients reload. Clients have a token, and no certificate.

    Attributes:
        cluster_key: the nodes' key file.
        access: the file of clients and their permissions.
        former: revoked client keys and tokens.
    """

    def __init__(self) -> None:
        self._directory = tempfile.TemporaryDirectory(prefix="gossip-keys-")
        self._folder = Path(self._directory.name)
        self.cluster_key, self.access = str(self._folder / "cluster.key"), str(self._folder / "access.toml")
        self.former: list[dict[str, Any]] = []
        self._present = self._make()
        self._write(self._present)

    def client(self, address: str | list[str], who: str = "workloads", **options: Any) -> AsyncClient:
        """Create a client with a token."""
        trusted = CertificateFiles(ca=str(self._folder / "ca.crt"), name="gossip-grpc")
        return AsyncClient(address, **{"security": trusted, "token": self._folder / who, **options})

    def client_variables(self, who: str) -> dict[str, str]:
        """The environment of a client program. Its token is valid until the next rotation."""
        ca = str(self._folder / "ca.crt")
        return {"GOSSIP_TLS_CA": ca, "GOSSIP_TLS_NAME": "gossip-grpc", "GOSSIP_TOKEN": self.token(who)}

    def token(self, who: str) -> str:
        """The current token of a client."""
        return (self._folder / who).read_text()

    async def replace(self) -> None:
        """Rotate all credentials in an endless loop."""
        while True:
            old, new = self._present, self._make()
            for trusted in ((old, new), (new, old), (new,)):
                self._write(*trusted)
                await asyncio.sleep(LOADED)
            self._put("former.key", old["key"])
            self.former = [
                {"security": ClusterKeyFile(str(self._folder / "former.key")), "token": ""},
                {"token": old["workloads"]},
            ]
            self._present = new

    def close(self) -> None:
        """Remove the files."""
        self._directory.cleanup()

    def _make(self) -> dict[str, str]:
        return {"key": new_key(), **{who: new_token() for who in RIGHTS}}

    def _write(self, *trusted: dict[str, str]) -> None:
        """Write the files so that nodes trust all of the credentials, and clients use the first."""
        self._put("cluster.key", "\n".join(one["key"] for one in trusted))
        self._put("ca.crt", "".join(Authority(parse_keys(one["key"])[0]).pem.decode() for one in trusted))
        clients = [format_entry(who, one[who], *rights) for one in trusted for who, rights in RIGHTS.items()]
        self._put("access.toml", "\n".join(clients))
        for who in RIGHTS:
            self._put(who, trusted[0][who])

    def _put(self, name: str, text: str) -> None:
        """Replace a file atomically."""
        new = self._folder / f"{name}.new"
        new.write_text(text)
        new.chmod(0o600)
        new.replace(self._folder / name)
