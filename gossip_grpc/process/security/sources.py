"""Loads credentials from a cluster key, from the PEM files of an external CA, or from a token file.

`Credentials` holds the TLS material of one side of a connection. `ReloadingValue` caches the result of a loader, and
reloads it when the files change. Secret files that other users can access are rejected.
"""

import datetime
import hashlib
import os
import re
import stat
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import Any, Protocol

lazy from cryptography import x509
lazy from cryptography.exceptions import UnsupportedAlgorithm
lazy from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
    load_pem_private_key,
)

from gossip_grpc.common import input_files
from gossip_grpc.common.platforms.permissions import permission_bits
from gossip_grpc.errors import ConfigError
lazy from gossip_grpc.process.security import cluster_key
lazy from gossip_grpc.process.security.cluster_key import Authority

RENEW_AFTER = 86_400.0
"""Seconds after which a certificate derived from a cluster key is reissued. It is valid for a week."""

CLOCK_SETBACK_SHARE = 1 / 24
"""If the clock is set back by this fraction of that period, the certificate is reissued, or it might not be valid yet.
"""

EXPIRES_SOON = datetime.timedelta(days=14)
"""How long before its expiry a certificate from a file is reported in the log."""


@dataclass(frozen=True, slots=True)
class Credentials:
    """The TLS material of one side of a connection, as PEM.

    Attributes:
        certificate: this side's certificate chain; empty for a client without one.
        key: the private key of the certificate.
        authorities: the trusted CAs; empty for the system's.
        name: the DNS name that every server certificate must have; empty for the host that is called.
        expires: when the certificate expires.
        tokens: one token per cluster key, which proves that a client has that key. Clients send the first.
        key_ids: the id of each cluster key, in the same order.
    """

    certificate: bytes
    key: bytes
    authorities: bytes
    name: str
    expires: datetime.datetime | None
    tokens: tuple[str, ...] = ()
    key_ids: tuple[str, ...] = ()


class Loader[T](Protocol):
    """Loads a value from files."""

    @property
    def files(self) -> tuple[str, ...]:
        """The files to watch for changes."""
        ...

    @property
    def renew_after(self) -> float:
        """Seconds after which to reload even if no file has changed.

        This is wall-clock time, like certificate validity. The clock may be set, or jump while a host is suspended.
        """
        ...

    def load(self) -> T:
        """Read the files. Raises ConfigError if they are unusable."""
        ...


Source = Loader[Credentials]
"""A source of TLS credentials."""


@dataclass(frozen=True, slots=True)
class ClusterKeyFile:
    """Mutual TLS from a cluster key. Pass it to a client as `security=ClusterKeyFile("cluster.key")`.

    Attributes:
        path: a file with the output of `gossip-grpc key new`. Only its owner and group may have access to it.
        node_id: the node for which to issue a certificate. Leave it empty for a client.
    """

    path: str
    node_id: str = ""

    @property
    def files(self) -> tuple[str, ...]:
        """The files to watch for changes."""
        return (self.path,)

    @property
    def renew_after(self) -> float:
        """Seconds after which the certificate is reissued: one day."""
        return RENEW_AFTER

    def load(self) -> Credentials:
        """Derive the cluster's CAs, and issue a certificate. Raises ConfigError if the file is unusable."""
        authorities = read_keys(self.path)
        names = [cluster_key.NAME, f"{self.node_id}.{cluster_key.NAME}"] if self.node_id else []
        now = datetime.datetime.fromtimestamp(time.time(), datetime.UTC)
        certificate, key = authorities[0].issue_certificate(self.node_id or "client", names, now)
        trusted = b"".join(authority.pem for authority in authorities)
        tokens = tuple(authority.token for authority in authorities)
        key_ids = tuple(authority.key_id for authority in authorities)
        expires = now + cluster_key.CERTIFICATE_LIFETIME
        return Credentials(certificate, key, trusted, cluster_key.NAME, expires, tokens, key_ids)


@dataclass(frozen=True, slots=True)
class CertificateFiles:
    """TLS from the PEM files of an external CA. Pass it to a client as `security=CertificateFiles(...)`.

    Attributes:
        ca: the file with the trusted CA certificates; empty for the system's.
        cert: the file with this side's certificate and its intermediates; empty for a client without one.
        key: the file with the unencrypted private key. Only its owner and group may have access to it.
        name: the DNS name that every server certificate must have; empty for the host that is called.
    """

    ca: str = ""
    cert: str = ""
    key: str = ""
    name: str = ""

    @property
    def files(self) -> tuple[str, ...]:
        """The files to watch for changes."""
        return tuple(filter(None, (self.ca, self.cert, self.key)))

    @property
    def renew_after(self) -> float:
        """Infinite: the issuer renews a certificate by replacing the files."""
        return float("inf")

    def load(self) -> Credentials:
        """Read the files, and check that key and certificate match. Raises ConfigError if they are unusable."""
        if bool(self.cert) != bool(self.key):
            raise ConfigError("a certificate needs its key, and a key its certificate; give both files, or none")
        authorities = _as_pem(_read_certificates(self.ca)) if self.ca else b""
        if not self.cert:
            return Credentials(b"", b"", authorities, self.name, None)
        own = _read_certificates(self.cert)
        return Credentials(
            _as_pem(own), _read_private_key(self, own[0]), authorities, self.name, own[0].not_valid_after_utc
        )


@dataclass(frozen=True, slots=True)
class TokenFile:
    """A file with a client token, as printed by `gossip-grpc token new`."""

    path: str

    @property
    def files(self) -> tuple[str, ...]:
        """The files to watch for changes."""
        return (self.path,)

    @property
    def renew_after(self) -> float:
        """Infinite: only a change of the file causes a reload."""
        return float("inf")

    def load(self) -> str:
        return check_token(_read_secret(self.path, errors="strict"), self.path)


def check_token(token: str, where: str) -> str:
    """Validate a token, and strip whitespace: files and Kubernetes secrets often end with a newline.

    Raises:
        ConfigError: the token is malformed. The message names `where`, but does not quote the token.
    """
    token = token.strip()
    if not re.fullmatch(r"[\w.~+/-]+=*", token, re.ASCII):
        raise ConfigError(f"{where}: is not a valid token; create one with `gossip-grpc token new`")
    return token


class ReloadingValue[T]:
    """The value that a loader has read from its files. `refresh` reloads it after a change.

    Attributes:
        checks: each receives a new value before it becomes current, and may reject it with a ConfigError.

    Raises:
        ConfigError: the files are unusable.
    """

    def __init__(self, source: Loader[T]) -> None:
        self.source = source
        self.checks: list[Callable[[T], object]] = []
        self._state = _file_states(source)
        self._loaded = time.time()
        self.current = source.load()

    @property
    def modified_at(self) -> float:
        """The Unix time at which the newest of the loaded files was written."""
        return max((mtime_ns for state in self._state for mtime_ns in state[2:3]), default=0) / 1e9

    def refresh(self) -> bool:
        """Reload if the files have changed or renewal is due, and return whether that happened.

        Raises:
            ConfigError: the new files are unusable. The old value stays, and the next call tries again.
        """
        if (adopt := self.prepare_reload()) is not None:
            adopt()
        return adopt is not None

    def prepare_reload(self) -> Callable[[], None] | None:
        """Like `refresh`, but return the function that makes the new value current; None if there is no new value."""
        state, now, lifetime = _file_states(self.source), time.time(), self.source.renew_after
        if state == self._state and -lifetime * CLOCK_SETBACK_SHARE < now - self._loaded < lifetime:
            return None
        value = self.source.load()
        for check in self.checks:
            check(value)

        def adopt() -> None:
            self.current, self._state, self._loaded = value, state, now

        return adopt

    def list_changed_files(self) -> set[str]:
        """Return the files that have changed since the current value was loaded."""
        states = zip(self.source.files, self._state, _file_states(self.source), strict=True)
        return {path for path, loaded, found in states if loaded != found}


def reload_together(
    values: Sequence[ReloadingValue[Any]],
) -> tuple[list[ReloadingValue[Any]], dict[ReloadingValue[Any], str]]:
    """Refresh several values, so that a changed file applies to all of its users or to none.

    Returns the values that were reloaded, and the errors of those that have rejected their files.
    """
    prepared, errors = {}, {}
    for value in values:
        try:
            if adopt := value.prepare_reload():
                prepared[value] = adopt
        except ConfigError as error:
            errors[value] = str(error)
    # This includes a file that has changed after one of its users was checked.
    unready = {path for value in values if value not in prepared for path in value.list_changed_files()}
    reloaded = [value for value in prepared if unready.isdisjoint(value.list_changed_files())]
    for value in reloaded:
        prepared[value]()
    return reloaded, errors


ReloadingCredentials = ReloadingValue[Credentials]
"""Credentials that are reloaded when their files change."""


def expires_soon(watched: ReloadingCredentials) -> bool:
    """Whether an externally issued certificate is overdue for renewal."""
    expires = watched.current.expires
    renewed = watched.source.renew_after < float("inf")
    return not renewed and expires is not None and expires - datetime.datetime.now(datetime.UTC) < EXPIRES_SOON


def read_keys(path: str) -> list[Authority]:
    """Return the CA of each key in a file. The first one issues certificates.

    Raises:
        ConfigError: the file is unusable.
    """
    text = _read_secret(path)
    try:
        found = cluster_key.parse_keys(text)
    except ValueError as error:
        raise ConfigError(
            f"{path}: {error}; expected a UTF-8 file with one key per line, as printed by `gossip-grpc key new`"
        ) from None
    return [cluster_key.Authority(secret) for secret in found]


def _file_states(source: Loader[object]) -> list[tuple[int, ...]]:
    """Return a change marker for each file, empty for a missing one. Follows symlinks, which Kubernetes mounts use."""
    found: list[tuple[int, ...]] = []
    for path in source.files:
        try:
            entry = os.stat(path)  # noqa: PTH116  avoids creating a Path on every poll
            contents = _hash_contents(path, entry) if stat.S_ISREG(entry.st_mode) else 0
        except OSError:
            found.append(())
        else:
            found.append((entry.st_dev, entry.st_ino, entry.st_mtime_ns, entry.st_size, entry.st_mode, contents))
    return found


def _hash_contents(path: str, entry: os.stat_result) -> int:
    """A process that has dropped its privileges can no longer read a file, but that is no change of the file."""
    first = _hash_file_once(path, entry.st_ino, entry.st_ctime_ns)
    try:
        return _hash_file(path)
    except OSError:
        return first


@lru_cache(maxsize=256)
def _hash_file_once(path: str, _inode: int, _changed_at: int) -> int:
    return _hash_file(path)


def _hash_file(path: str) -> int:
    """Hash a file's contents. A copy can keep the size and date, and on Windows `st_ctime` does not change either."""
    with Path(path).open("rb") as file:
        digest = hashlib.file_digest(file, "sha256").digest()
        file.seek(0)  # on macOS, /dev/stdin shares its offset with the next reader
    return int.from_bytes(digest)


def _read_secret(path: str, errors: str = "replace") -> str:
    """Read a file that only its owner and group can access. Comments in it may be in any encoding."""
    text = input_files.read_text(path, errors)
    mode = permission_bits(path)
    if mode & 0o007:
        raise ConfigError(
            f"{path}: is accessible to every user of this machine (mode {mode:03o}); run: chmod 600 {path}"
        )
    return text


# gRPC silently skips some PEM that cryptography accepts, such as two certificates without a newline between them. So
# gRPC receives what cryptography has parsed, serialized again.


def _read_certificates(path: str) -> list[x509.Certificate]:
    try:
        found: list[x509.Certificate] = x509.load_pem_x509_certificates(
            input_files.read_text(path, errors="replace").encode()
        )
    except ValueError, x509.InvalidVersion:
        raise ConfigError(f"{path}: contains no certificate; expected a PEM file in UTF-8") from None
    return found


def _as_pem(certificates: list[x509.Certificate]) -> bytes:
    return b"".join(certificate.public_bytes(Encoding.PEM) for certificate in certificates)


def _read_private_key(files: CertificateFiles, certificate: x509.Certificate) -> bytes:
    """Read the private key, check that it matches the certificate, and return it as PEM."""
    text = _read_secret(files.key)
    try:
        key = load_pem_private_key(text.encode(), password=None)
    except UnsupportedAlgorithm:
        raise ConfigError(f"{files.key}: has an unsupported type of key; use RSA, P-256 or P-384") from None
    except ValueError, TypeError:
        raise ConfigError(f"{files.key}: contains no unencrypted private key; expected a PEM file in UTF-8") from None
    form = Encoding.DER, PublicFormat.SubjectPublicKeyInfo
    if key.public_key().public_bytes(*form) != certificate.public_key().public_bytes(*form):
        raise ConfigError(f"{files.key}: is not the key of the certificate in {files.cert}; use the matching key")
    pem: bytes = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    return pem
