"""`gossip-grpc xds`: runs the xDS server, or prints the bootstrap file of its clients."""

import asyncio
import logging
import os
import socket
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import click

from gossip_grpc.cli import show
from gossip_grpc.cli.command_classes import Command
from gossip_grpc.cli.exits import EXIT_USAGE, fail
from gossip_grpc.cli.long_running import system_service
from gossip_grpc.cli.options import SharedOptions, node_options
from gossip_grpc.common.instance_lists import zone_from_environment
from gossip_grpc.common.platforms.signals import TERMINATE_SIGNALS, add_loop_handler
from gossip_grpc.errors import ConfigError
from gossip_grpc.process.config import addresses
lazy from gossip_grpc.process.security import CertificateFiles, ReloadingCredentials, tls

CERTIFICATE_POLL_INTERVAL = 1.0
"""Seconds between checks for renewed certificate files."""

_log = logging.getLogger("gossip_grpc.integrations.xds")


def _parse_listen(_: click.Context, __: click.Parameter, text: str) -> addresses.Address:
    try:
        return addresses.parse(text)
    except ValueError as error:
        raise click.BadParameter(f"{text!r} is not a valid HOST:PORT: {error}") from None


@click.command(cls=Command)
@click.option(
    "--listen",
    metavar="HOST:PORT",
    default="127.0.0.1:7949",
    show_default=True,
    callback=_parse_listen,
    help="Address of the xDS server. Any address but loopback needs TLS or --insecure.",
)
@click.option("--xds-tls-cert", metavar="FILE", default="", help="PEM certificate for xDS connections.")
@click.option("--xds-tls-key", metavar="FILE", default="", help="Private key of --xds-tls-cert.")
@click.option(
    "--xds-tls-ca",
    metavar="FILE",
    default="",
    help="CA that verifies the other side of xDS connections. A server with it requires client certificates.",
)
@click.option("--print-bootstrap", is_flag=True, help="Print a client's bootstrap file and exit.")
@click.option("--zone", default="", help="With --print-bootstrap: the client prefers this zone.  [env: GOSSIP_ZONE]")
@node_options()
@click.pass_obj
def xds(
    settings: SharedOptions,
    listen: addresses.Address,
    xds_tls_cert: str,
    xds_tls_key: str,
    xds_tls_ca: str,
    print_bootstrap: bool,
    zone: str,
) -> None:
    """Serve service discovery to gRPC clients over xDS.

    A gRPC client in any language can then dial xds:///web, and balances its calls over the healthy instances of the
    service web. The server keeps the last endpoints while its node is unreachable or out of sync. Needs the xds extra.

    Clients find the server through the file that GRPC_XDS_BOOTSTRAP names. With --print-bootstrap, --listen is the
    address that the client dials, and the --xds-tls options name the client's files.

    Examples:
      gossip-grpc xds
      gossip-grpc xds --print-bootstrap --zone east > bootstrap.json
    """
    if bool(xds_tls_cert) != bool(xds_tls_key):
        raise click.UsageError("--xds-tls-cert and --xds-tls-key must be given together.")
    if print_bootstrap:
        zone = zone or zone_from_environment()
        show.as_json(_build_bootstrap(listen, zone, ca=xds_tls_ca, cert=xds_tls_cert, key=xds_tls_key))
        return
    if zone:
        raise click.UsageError("--zone needs --print-bootstrap, because each client reports its own zone.")
    if xds_tls_ca and not xds_tls_cert:
        raise click.UsageError("--xds-tls-ca needs --xds-tls-cert and --xds-tls-key.")
    if not (listen.is_loopback or xds_tls_cert or settings.insecure):
        fail(
            f"{listen} is reachable from other machines, but TLS is not configured. Listen on 127.0.0.1, pass "
            "--xds-tls-cert and --xds-tls-key, or use --insecure on a trusted network",
            code=EXIT_USAGE,
        )
    certificates = (
        ReloadingCredentials(CertificateFiles(xds_tls_ca, xds_tls_cert, xds_tls_key)) if xds_tls_cert else None
    )
    with system_service() as report_ready, suppress(asyncio.CancelledError):  # by SIGTERM
        logging.basicConfig(format="%(asctime)s %(levelname)s %(message)s")
        _log.setLevel(logging.INFO)
        asyncio.run(_run_server(settings, listen, certificates, report_ready))


def _build_bootstrap(server: addresses.Address, zone: str, *, ca: str, cert: str, key: str) -> dict[str, Any]:
    """Build the bootstrap file of gRFC A27, with the TLS credentials of gRFC A65."""
    if server.is_wildcard or not server.port:
        raise click.UsageError(f"A client cannot dial {server}. Pass the server's host and port to --listen.")
    files = {"ca_certificate_file": ca, "certificate_file": cert, "private_key_file": key}
    config = {name: str(Path(path).absolute()) for name, path in files.items() if path}
    credentials = {"type": "tls", "config": config} if config else {"type": "insecure"}
    return {
        "xds_servers": [{"server_uri": str(server), "channel_creds": [credentials], "server_features": ["xds_v3"]}],
        "node": {"id": socket.gethostname(), "locality": {"zone": zone}},
    }


async def _run_server(
    settings: SharedOptions,
    listen: addresses.Address,
    certificates: ReloadingCredentials | None,
    report_ready: Callable[[], None],
) -> None:
    main_task = asyncio.current_task()
    assert main_task is not None  # noqa: S101 - asyncio.run creates it
    for number in TERMINATE_SIGNALS:
        add_loop_handler(asyncio.get_running_loop(), number, lambda _: main_task.cancel())
    os.environ.setdefault("GRPC_POLL_STRATEGY", "all")  # epoll scales to many clients, and this process never forks
    try:
        from gossip_grpc.integrations.xds.server import XdsServer  # noqa: PLC0415 - needs the extra
    except ModuleNotFoundError as error:
        fail(str(error), code=EXIT_USAGE)
    credentials = reloader = None
    if certificates is not None:
        credentials = tls.server_credentials(certificates, mutual=bool(certificates.current.authorities))
        reloader = asyncio.create_task(_reload_certificates(certificates))
    try:
        async with settings.async_client() as client:
            server = XdsServer(str(listen), credentials)
            _log.info("serving xDS on %s", addresses.join(listen.host, server.port))
            report_ready()
            await server.serve_forever(client)
    finally:
        if reloader is not None:
            reloader.cancel()


async def _reload_certificates(certificates: ReloadingCredentials) -> None:
    logged = ""
    while True:
        await asyncio.sleep(CERTIFICATE_POLL_INTERVAL)
        try:
            if certificates.refresh():
                _log.info("reloaded the TLS certificates")
            logged = ""
        except ConfigError as error:
            if str(error) != logged:
                _log.error("keeping the previous TLS certificates: %s", error)
            logged = str(error)
