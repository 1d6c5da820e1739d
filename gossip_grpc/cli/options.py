"""The options that commands share, and the client that they describe.

Shared options may come before or after the command, and the last one wins. Every command imports this module, so it
must stay fast to import: gRPC is imported only when a client is created.
"""

import os
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any
lazy import logging

import click
from click.core import ParameterSource

from gossip_grpc.cli.exits import warn_about_sync
from gossip_grpc.cli.parameter_types import WAIT_DURATION, CaseInsensitiveChoice
from gossip_grpc.common import parsing
from gossip_grpc.common.instance_lists import zone_from_environment
lazy from gossip_grpc.cli.command_client import CommandClient
lazy from gossip_grpc.cli.command_runner import CommandRunner
lazy from gossip_grpc.client import AsyncClient, Client, Session
lazy from gossip_grpc.client.calls import ClientCall, Listing
lazy from gossip_grpc.process.runtime.fork_safety import use_system_resolver
lazy from gossip_grpc.process.security import CertificateFiles, ClusterKeyFile, Source

# The annotation of a field is evaluated, which would resolve a lazy import. An alias is not.
type _Session = Session

_SECURITY_OPTIONS = {
    "cluster_key_file": "Cluster key, if the nodes use one.",
    "tls_ca": "PEM file of trusted CAs, instead of a cluster key.",
    "tls_cert": "PEM client certificate.",
    "tls_key": "Private key of --tls-cert.",
    "tls_name": "Expected name in the node's certificate, if it differs from the address.",
    "token_file": "Access token, for nodes with an access file. GOSSIP_TOKEN may hold the token itself.",
}
"""Help texts of the TLS and authentication options."""


def is_option_given(name: str) -> bool:
    """Return whether the user set a parameter of the running command explicitly."""
    return click.get_current_context().get_parameter_source(name) is not ParameterSource.DEFAULT


@dataclass(slots=True)
class SharedOptions:
    """The values of the shared options. None selects the client's default."""

    address: tuple[str, ...] | None = None
    timeout: float | None = None
    output: str = "table"
    session: _Session | None = None
    copies: int = 0
    cluster_key_file: str | None = None
    tls_ca: str | None = None
    tls_cert: str | None = None
    tls_key: str | None = None
    tls_name: str | None = None
    token_file: str | None = None
    insecure: bool = False
    given: set[str] = field(default_factory=set)
    """The options that came from the command line rather than the environment."""

    @property
    def json(self) -> bool:
        return self.output == "json"

    @property
    def security(self) -> Source | None:
        """The client's cluster key or certificates; None without TLS."""
        if self.tls_ca or self.tls_cert:
            return CertificateFiles(self.tls_ca or "", self.tls_cert or "", self.tls_key or "", self.tls_name or "")
        return ClusterKeyFile(self.cluster_key_file) if self.cluster_key_file else None

    @property
    def token(self) -> str | Path:
        """The access token or the path of its file; empty if there is none."""
        return Path(self.token_file) if self.token_file else os.environ.get("GOSSIP_TOKEN", "")

    def client(self) -> Client:
        """Create a client that tries the given addresses in order."""
        return self._create_runner(CommandClient)

    def runner(self) -> CommandRunner:
        """Create a client that has no methods, but executes operations. This imports half as much as `client`."""
        return self._create_runner(CommandRunner)

    def run_call[T](self, call: ClientCall[T]) -> T:
        """Execute a single operation."""
        with self.runner() as runner:
            return runner.run(call)

    def collect_listing[T](self, listing: Listing[T]) -> list[T]:
        """Fetch all pages of a listing."""
        with self.runner() as runner:
            return list(runner.iter_items(listing))

    def _create_runner[R: "CommandRunner"](self, kind: type[R]) -> R:
        logging.basicConfig(format="%(message)s")  # shows why a registration or a watch is waiting
        logging.getLogger("gossip_grpc.client").setLevel(logging.INFO)
        runner = kind(**self._client_arguments())
        runner.on_unsynced, runner.copies = warn_about_sync, self.copies
        return runner

    def async_client(self) -> AsyncClient:
        return AsyncClient(**self._client_arguments())

    def _client_arguments(self) -> dict[str, Any]:
        """Translate the options into keyword arguments of a client."""
        use_system_resolver()
        arguments: dict[str, Any] = {"zone": zone} if (zone := zone_from_environment()) else {}
        if self.address is not None:
            arguments |= {"address": self.address, "shuffle": False}
        if self.timeout is not None:
            arguments["timeout"] = self.timeout
        if self.session is not None:
            arguments["session"] = self.session
        if self.security is not None:
            arguments["security"] = self.security
        if self.token:
            arguments |= {"token": self.token, "insecure": self.insecure}
        return arguments


def _store_shared_option(ctx: click.Context, parameter: click.Parameter, value: Any) -> None:
    settings = ctx.ensure_object(SharedOptions)
    if parameter.multiple:  # each option may have several addresses
        value = tuple(address for text in value for address in parsing.split_addresses(text)) or ("",)
    name = str(parameter.name)
    source = ctx.get_parameter_source(name)
    if source is ParameterSource.COMMANDLINE:
        settings.given.add(name)
    elif source is not ParameterSource.ENVIRONMENT or name in settings.given:
        return
    setattr(settings, name, value)


def combine_options[F: Callable[..., Any]](*options: Callable[[Any], Any]) -> Callable[[F], F]:
    """Combine several click options into one decorator, keeping their order."""

    def decorate(function: F) -> F:
        for option in reversed(options):
            function = option(function)
        return function

    return decorate


without_log_option = click.option(
    "--without-log", is_flag=True, help="Accept a state.db whose state.db-wal is lost, with its latest writes."
)


def output_option[F: Callable[..., Any]](*more: str, hidden: bool = False) -> Callable[[F], F]:
    """Add `--output`, with `more` formats besides table and json."""
    return click.option(
        "--output",
        type=CaseInsensitiveChoice(["table", "json", *more]),
        expose_value=False,
        callback=_store_shared_option,
        hidden=hidden,
        help="Output format.  [default: table]",
    )


def node_options[F: Callable[..., Any]](*, hidden: bool = False) -> Callable[[F], F]:
    """Add the options of every command that connects to a node: address, timeout, security and output."""
    shared = partial(click.option, expose_value=False, callback=_store_shared_option, hidden=hidden)
    return combine_options(
        shared(
            "--address",
            metavar="HOST:PORT[,...]",
            envvar="GOSSIP_ADDRESS",
            multiple=True,
            help="Client address of a node, not the peer address that `members` lists. Separate several addresses with "
            "commas for failover.  [env: GOSSIP_ADDRESS; default: 127.0.0.1:7947]",
        ),
        shared(
            "--timeout",
            type=WAIT_DURATION,
            help="Deadline for each call, including retries on other nodes, such as 500ms or 30s.  [default: 5s]",
        ),
        *(
            shared(
                f"--{name.replace('_', '-')}",
                metavar="NAME" if name == "tls_name" else "FILE",
                envvar=f"GOSSIP_{name.upper()}",
                help=f"{text}  [env: GOSSIP_{name.upper()}]",
            )
            for name, text in _SECURITY_OPTIONS.items()
        ),
        shared(
            "--insecure",
            is_flag=True,
            envvar="GOSSIP_INSECURE",
            help="Allow plaintext between machines, even for a token.  [env: GOSSIP_INSECURE]",
        ),
        output_option(hidden=hidden),
    )


request_id_option = click.option(
    "--request-id",
    metavar="ID",
    help="Idempotency key: commands with the same ID take effect once, on any node.  [default: random]",
)

copies_option = click.option(
    "--copies",
    type=click.IntRange(1, 100),
    metavar="N",
    expose_value=False,
    callback=_store_shared_option,
    help="Succeed only once N other members have confirmed the write. After --timeout the exit code is 3, and the "
    "write stays in effect.",
)

durability_option: Callable[[Callable[..., None]], Callable[..., None]] = combine_options(
    click.option(
        "--durability",
        type=CaseInsensitiveChoice(["memory", "disk"]),
        help="Acknowledge the write once it is in the node's memory, or on its disk.  "
        "[default: disk, if the node has one]",
    ),
    copies_option,
)
"""The options that say when a write has succeeded."""


def session_option[F: Callable[..., Any]]() -> Callable[[F], F]:
    """Add `--session`, for commands that read or write data."""

    def remember(ctx: click.Context, _: click.Parameter, text: str | None) -> None:
        if text is not None:
            ctx.ensure_object(SharedOptions).session = Session.parse(text)

    return click.option(
        "--session",
        metavar="TOKEN",
        expose_value=False,
        callback=remember,
        help="Continue a session (read-your-writes). The token is the `session` field of --output json.",
    )
