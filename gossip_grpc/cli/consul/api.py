"""A blocking client of Consul's HTTP API, for real Consul and for a node. It follows no redirect and uses no proxy."""

import json
import os
import ssl
import threading
from collections.abc import Iterable
from contextlib import closing
from dataclasses import dataclass, replace
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import quote, urlsplit

from gossip_grpc.common.parsing import escape_controls, has_controls, is_loopback
from gossip_grpc.errors import ConfigError

type Document = dict[str, Any]

TIMEOUT = 10.0
"""Seconds for a response, in addition to the wait of a blocking query."""

MAX_RESPONSE_BYTES = 256 << 20

_AUTHORIZE = "internal/acl/authorize"
"""Consul has had this endpoint since 1.7. A node lacks it, which tells the two apart."""


class ApiError(Exception):
    """A request has failed. `status` is 0 if there was no usable response."""

    def __init__(self, message: str, status: int = 0) -> None:
        super().__init__(escape_controls(message))
        self.status = status


class OutageError(ApiError):
    """The system serves no requests at the moment, so other requests would fail too."""


class Reply(NamedTuple):
    """A successful response."""

    document: Any
    """None for 404, and for an empty body."""
    version: int
    """The index for the next blocking query."""


@dataclass(frozen=True, slots=True)
class Access:
    """How to reach an API. A `token` that is a path is read for each request, so that it can be replaced."""

    url: str
    token: str | Path = ""
    ca_file: str = ""
    cert_file: str = ""
    key_file: str = ""
    tls_name: str = ""
    allows_plaintext: bool = False


def read_consul_access(url: str, *, allows_plaintext: bool) -> Access:
    """Take the token and the TLS files from the variables of the `consul` command."""

    def read(name: str) -> str:
        return os.environ.get(f"CONSUL_{name}", "")

    if "://" not in url and read("HTTP_SSL").lower() in ("1", "t", "true"):
        url = f"https://{url}"
    token = Path(read("HTTP_TOKEN_FILE")) if read("HTTP_TOKEN_FILE") else read("HTTP_TOKEN")
    files = read("CACERT"), read("CLIENT_CERT"), read("CLIENT_KEY")
    return Access(url, token, *files, read("TLS_SERVER_NAME"), allows_plaintext)


class Api:
    """One system. Each thread has its own connection.

    Args:
        is_node: what must be at the address. Each new connection checks that, because a node takes over the port of
            Consul's agent when a machine moves.

    Raises:
        ConfigError: the address or a file is invalid.
    """

    def __init__(self, name: str, access: Access, *, is_node: bool) -> None:
        self.name = name
        self._access = access
        self._is_node = is_node
        self._local = threading.local()
        default_scheme = "https" if access.ca_file else "http"
        try:
            url = urlsplit(access.url if "://" in access.url else f"{default_scheme}://{access.url}")
            self._host, self._port = url.hostname or "", url.port or (443 if url.scheme == "https" else 80)
            if url.scheme not in ("http", "https") or not self._host or url.path.strip("/") or url.query:
                raise ValueError
            if url.username is not None or has_controls(self._host) or " " in self._host:
                raise ValueError
        except ValueError:
            raise ConfigError(f"the address of {name} must be like http://HOST:PORT or https://HOST:PORT") from None
        self._place = f"{name} at {url.netloc}"
        self._tls = _load_tls(name, access) if url.scheme == "https" else None
        if access.token and not (self._tls or is_loopback(self._host) or access.allows_plaintext):
            raise ConfigError(f"the token of {self._place} would travel in plaintext; use https://, or --insecure")
        try:
            self._read_token()
        except OutageError as error:
            raise ConfigError(str(error)) from None

    def get(self, path: str) -> Any:
        """Read a path after `/v1/`. Raises ApiError."""
        return self.send("GET", path).document

    def put(self, path: str, document: object = None) -> Any:
        return self.send("PUT", path, document).document

    def wait_for_change(self, path: str, version: int, seconds: int) -> Reply:
        """Make a blocking query. With a `version` of 0 it returns at once."""
        query = f"{'&' if '?' in path else '?'}index={version}&wait={seconds}s" if version else ""
        return self.send("GET", path + query, timeout=TIMEOUT + seconds)

    def may_read(self, resources: Iterable[tuple[str, str]]) -> bool:
        """Whether listings show the token all of these kinds and names, such as ("service", "web").

        Consul leaves out silently what a token may not read. A node rejects a read of such a name, so it needs no test.
        """
        if self._is_node:
            return True
        asked = [{"Resource": kind, "Segment": name, "Access": "read"} for kind, name in resources]
        try:
            answers = self.send("POST", _AUTHORIZE, asked).document or []
        except ApiError as error:
            if error.status == HTTPStatus.UNAUTHORIZED and "ACL support disabled" in str(error):
                return True
            raise
        return len(answers) == len(asked) and all(one["Allow"] for one in answers)

    def may_list(self, token: str, prefix: str) -> bool:
        """Whether the servers let another token list the keys of a prefix. Raises ApiError."""
        with closing(Api(self.name, replace(self._access, token=token), is_node=self._is_node)) as other:
            try:
                other.get(f"kv/{quote(prefix)}~?keys")  # a longer prefix keeps the response small
            except ApiError as error:
                if error.status in (HTTPStatus.FORBIDDEN, HTTPStatus.MOVED_PERMANENTLY):
                    return False
                raise
        return True

    def hides_instance(self, machine: str, instance_id: str) -> bool:
        """Whether the servers have an instance that listings leave out.

        A client agent answers `may_read` by its own ACL settings, which may allow more than those of the servers. A
        transaction fails if the instance is absent, and otherwise has only the results that the token may see.
        """
        if self._is_node:
            return False
        steps = [
            {"Node": {"Verb": "get", "Node": {"Node": machine}}},
            {"Service": {"Verb": "get", "Node": machine, "Service": {"ID": instance_id}}},
        ]
        try:
            return len(self.put("txn", steps)["Results"] or ()) < len(steps)
        except ApiError as error:
            if error.status == HTTPStatus.CONFLICT:
                return False
            raise

    def send(self, method: str, path: str, document: object = None, *, timeout: float = TIMEOUT) -> Reply:
        """Make a request, which must be idempotent. Raises ApiError."""
        body = None if document is None else json.dumps(document).encode()
        if not self._is_node and (method == "GET" or path == "txn"):
            # Otherwise a restarted leader responds while it replays its log, with states from long ago.
            path += "&consistent" if "?" in path else "?consistent"
        try:
            status, version, content = self._exchange_or_reconnect(method, path, body, timeout)
        except (OSError, HTTPException) as error:
            self.close()
            raise OutageError(f"{self._place} does not respond: {str(error) or type(error).__name__}") from None
        if status == HTTPStatus.NOT_FOUND and path.startswith("kv/") and version:
            return Reply(None, version)
        if status != HTTPStatus.OK:
            is_outage = status == HTTPStatus.TOO_MANY_REQUESTS or (method == "GET" and status >= 500)
            text = content[:500].decode(errors="replace").strip()
            raise (OutageError if is_outage else ApiError)(f"{self._place} responds with {status}: {text}", status)
        try:
            return Reply(json.loads(content) if content or method == "GET" else None, version)
        except ValueError, RecursionError:
            raise OutageError(f"{self._place} responds with something other than JSON") from None

    def close(self) -> None:
        """Close the connection of this thread."""
        if (connection := vars(self._local).pop("connection", None)) is not None:
            connection.close()

    def _exchange_or_reconnect(
        self, method: str, path: str, body: bytes | None, timeout: float
    ) -> tuple[int, int, bytes]:
        if hasattr(self._local, "connection") and self._local.connection.sock is not None:
            try:
                return self._exchange(method, path, body, timeout)
            except ConnectionError, ssl.SSLEOFError:
                pass  # the server has closed an idle connection
        self._connect()
        return self._exchange(method, path, body, timeout)

    def _connect(self) -> None:
        self.close()
        self._local.connection = _Connection(self._host, self._port, self._tls, self._access.tls_name)
        status, _, content = self._exchange("GET", _AUTHORIZE, None, TIMEOUT)
        if status == (HTTPStatus.NOT_IMPLEMENTED if self._is_node else HTTPStatus.METHOD_NOT_ALLOWED):
            return
        self.close()
        kinds = {HTTPStatus.NOT_IMPLEMENTED.value: "a gossip-grpc node", HTTPStatus.METHOD_NOT_ALLOWED.value: "Consul"}
        if status in kinds:
            raise OutageError(f"expected {self._place}, but found {kinds[status]} there; correct the address")
        text = content[:300].decode(errors="replace").strip()
        if status == HTTPStatus.NOT_FOUND:
            text = "that is neither a node's HTTP port nor Consul 1.7 or newer"
        raise OutageError(f"{self._place} responds with {status}: {text}", status)

    def _exchange(self, method: str, path: str, body: bytes | None, timeout: float) -> tuple[int, int, bytes]:
        connection = self._local.connection
        connection.timeout = timeout
        if connection.sock is not None:
            connection.sock.settimeout(timeout)
        headers = {"X-Consul-Token": token} if (token := self._read_token()) else {}
        connection.request(method, f"/v1/{path}", body, headers)
        with connection.getresponse() as response:
            content = response.read(MAX_RESPONSE_BYTES)
            if response.length or response.read(1):
                raise HTTPException(f"the response is cut off, or has more than {MAX_RESPONSE_BYTES >> 20} MiB")
        version = response.getheader("X-Consul-Index", "")
        return response.status, int(version) if version.isascii() and version.isdecimal() else 0, content

    def _read_token(self) -> str:
        token = self._access.token
        try:
            text = (token.read_text("ascii") if isinstance(token, Path) else token).strip()
        except (OSError, ValueError) as error:
            raise OutageError(f"cannot read the token of {self.name} from {token}: {_explain(error)}") from None
        if token and not (text and text.isascii() and text.isprintable()):
            raise OutageError(f"the token of {self.name} must be one line of printable ASCII")
        return text


class _Connection(HTTPConnection):
    """Unlike `HTTPSConnection`, this can expect another name in the certificate than the one that it dials."""

    def __init__(self, host: str, port: int, tls: ssl.SSLContext | None, tls_name: str) -> None:
        super().__init__(host, port)
        self._tls = tls
        self._tls_name = tls_name or host

    def connect(self) -> None:
        super().connect()
        if self._tls is not None:
            self.sock = self._tls.wrap_socket(self.sock, server_hostname=self._tls_name)


def _load_tls(name: str, access: Access) -> ssl.SSLContext:
    try:
        context = ssl.create_default_context(cafile=access.ca_file or None)
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # as lenient as Consul's own clients
        if access.cert_file:
            context.load_cert_chain(access.cert_file, access.key_file or None)
    except OSError as error:
        raise ConfigError(f"cannot load the TLS files of {name}: {_explain(error)}") from None
    return context


def _explain(error: Exception) -> str:
    return getattr(error, "strerror", None) or "the content is invalid"
