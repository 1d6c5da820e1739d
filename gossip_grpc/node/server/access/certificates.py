"""Loads the node's peer and client certificates and its access file, and reloads them when they change."""

import asyncio
from collections.abc import Callable, MutableMapping
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from typing import Any

from gossip_grpc.errors import ConfigError
from gossip_grpc.process.config import Config, addresses
from gossip_grpc.process.runtime.logs import get_logger
from gossip_grpc.process.security import CertificateFiles, ClusterKeyFile, ReloadingCredentials, ReloadingValue, Source
from gossip_grpc.process.security.access import AccessFile, AccessList
from gossip_grpc.process.security.sources import Credentials, expires_soon, reload_together
lazy from gossip_grpc.process.security.chains import check_authorities, list_issuer_names
lazy from gossip_grpc.process.security.suitability import list_flaws

CREDENTIALS_POLL_INTERVAL = 5.0
"""Seconds between checks for a changed cluster key, certificate or access file."""


class Certificates:
    """The credentials of a node's listeners; None for one without TLS. It reads files, so create it in a thread.

    Raises:
        ConfigError: a file is unusable.
    """

    def __init__(self, config: Config) -> None:
        key = ClusterKeyFile(config.cluster_key_file, config.node_id) if config.cluster_key_file else None
        for_peers: Source | None = key
        for_clients: Source | None = key if config.client_tls == "on" else None
        if config.peer_tls_cert:
            for_peers = CertificateFiles(
                config.peer_tls_ca, config.peer_tls_cert, config.peer_tls_key, config.peer_tls_name
            )
        if config.client_tls_cert:
            for_clients = CertificateFiles(config.client_tls_ca, config.client_tls_cert, config.client_tls_key)
        self._socket = addresses.is_socket(config.client_listen)
        if self._socket:
            for_clients = None
        self.peers = ReloadingCredentials(for_peers) if for_peers else None
        self.clients = ReloadingCredentials(for_clients) if for_clients else None
        self.http = self.clients or (self.peers if config.insecure == "off" else None)
        """With these, the HTTP port accepts TLS, and requires it of other machines."""
        self.access = ReloadingValue(AccessFile(config.access_file)) if config.access_file else None
        self.clients_have_certificates = bool(config.client_tls_ca if config.client_tls_cert else not self.access)
        """Whether clients must present a certificate."""
        self._log = get_logger(node_id=config.node_id)
        self._http_tls = {"http": "except-loopback" if self.http else "off"} if config.http_listen else {}
        self.reload_errors: dict[str, str] = {}
        """Why new keys or certificates were rejected, by their files. These errors quote no secret."""
        peer_names = config.peer_tls_name, f"{config.node_id}.{config.peer_tls_name}"
        for watched, names in (self.peers, peer_names), (self.clients, ()):
            if watched is not None and isinstance(watched.source, CertificateFiles):
                _check_authorities(watched.source.ca, watched.current)
                watched.checks += [
                    partial(_check_authorities, watched.source.ca),
                    partial(_check_renewal, watched, names),
                ]
                self._log_flaws(watched, names)
        if config.client_tls_ca and self.clients is not None and self.access is not None:
            _guard_pinned_certificates(self.clients, self.access)

    def _log_access_warnings(self) -> None:
        if self.access is None:
            return
        sees_certificates = self.clients is not None and self.clients_have_certificates
        for warning in self.access.current.list_warnings(_name_files(self.access), sees_certificates=sees_certificates):
            self._log.warning("a setting may be wrong", what=warning)

    def _log_flaws(self, watched: ReloadingCredentials, peer_names: tuple[str, ...]) -> None:
        """Warn of files that a reload would reject. The node starts anyway, because some callers may accept them."""
        with suppress(ValueError):  # gRPC's parser is more lenient
            for flaw in list_flaws(watched.current, peer_names):
                self._log.warning(
                    "TLS handshakes may fail", files=_name_files(watched), error=f"the certificate {flaw}"
                )

    async def watch_files(self, on_renewed: Callable[[], None], rejected: MutableMapping[str, str]) -> None:
        """Reload changed files forever. If a new file is unusable, log the reason and keep the old contents.

        Args:
            on_renewed: called when the peer certificate has changed.
            rejected: receives the error for each unusable file.
        """
        problems: dict[str, str] = {}
        followed: list[ReloadingValue[Any]] = [each for each in (self.peers, self.clients, self.access) if each]
        self._log_access_warnings()
        while True:
            await asyncio.sleep(CREDENTIALS_POLL_INTERVAL)
            reloaded, errors = await asyncio.to_thread(reload_together, followed)
            for files in dict.fromkeys(map(_name_files, reloaded)):  # peers and clients may share files
                self._log.info("reloaded security files", files=files)
            if self.access in reloaded:
                self._log_access_warnings()
            if self.peers in reloaded:
                on_renewed()
            failures = {_name_files(watched): error for watched, error in errors.items()}
            self.reload_errors = {_name_files(each): errors[each] for each in errors if each is not self.access}
            for watched in followed:
                files, problem = _name_files(watched), ""
                rejected.pop(files, None)
                if files in failures:
                    rejected[files] = failures[files]
                    problem = f"{failures[files]}; the node keeps the previous files"
                if not problem and watched is not self.access and expires_soon(watched):
                    problem = _expiry_message(watched.current.expires)
                if problem and problems.get(files) != problem:
                    self._log.error("security files need attention", files=files, error=problem)
                problems[files] = problem

    def expire_at(self) -> float | None:
        """Return the Unix time at which the first certificate expires; None without TLS."""
        return min(self.expiry_times().values(), default=None)

    def expiry_times(self) -> dict[str, float]:
        """Return the expiry of the "peer" and "client" certificates, in Unix time."""
        credentials = {"peer": self.peers, "client": self.clients}
        ends = {listener: watched.current.expires for listener, watched in credentials.items() if watched is not None}
        return {listener: end.timestamp() for listener, end in ends.items() if end is not None}

    def list_tls_modes(self) -> dict[str, str]:
        """Return the TLS of each listener, for the node's status."""
        clients = "off" if self.clients is None else "mutual" if self.clients_have_certificates else "on"
        return {"peer": "mutual" if self.peers else "off", "client": clients, **self._http_tls}

    def describe_security(self) -> str:
        """Describe how the listeners are secured, for the log."""
        plain = [] if self.peers else ["peers"]
        plain += [] if self.clients or self._socket else ["clients"]
        text = f"none for {' and '.join(plain)}: any caller is accepted" if plain else "TLS"
        text += "; the socket's permissions for clients" if self._socket else ""
        return f"{text}; permissions from {self.access.source.files[0]}" if self.access else text


def _check_authorities(path: str, credentials: Credentials) -> None:
    check_authorities(credentials.authorities, path)


def _guard_pinned_certificates(clients: ReloadingCredentials, access: ReloadingValue[AccessList]) -> None:
    """Reject a listed client that is also a trusted CA, now and at each reload of either file."""
    newest = clients.current  # both files may change in one reload, which checks the CAs first

    def check_authorities(credentials: Credentials) -> None:
        nonlocal newest
        access.current.reject_issuers(list_issuer_names(credentials.authorities))
        newest = credentials

    def check_access(listed: AccessList) -> None:
        for credentials in clients.current, newest:
            listed.reject_issuers(list_issuer_names(credentials.authorities))

    check_access(access.current)
    clients.checks.append(check_authorities)
    access.checks.append(check_access)


def _check_renewal(watched: ReloadingCredentials, peer_names: tuple[str, ...], renewed: Credentials) -> None:
    """Reject new flaws only, because this node's callers evidently accept those of the current certificate."""
    known = set(list_flaws(watched.current, peer_names))
    if flaws := [flaw for flaw in list_flaws(renewed, peer_names) if flaw not in known]:
        raise ConfigError(f"the certificate {', and '.join(flaws)}")


def _name_files(watched: ReloadingValue[Any]) -> str:
    return ", ".join(watched.source.files)


def _expiry_message(at: datetime | None) -> str:
    """Return the log text for an expiring certificate. It changes at the expiry, so that it is logged again."""
    if at is None or at > datetime.now(UTC):
        return f"the certificate expires at {at}; renew it"
    return f"the certificate has expired at {at}, so new connections fail; renew it"
