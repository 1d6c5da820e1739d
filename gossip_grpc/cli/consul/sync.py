"""`gossip-grpc consul sync`: lets the callers of Consul and of the nodes find the services and keys of both."""

import logging
import re
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import product
from typing import Any

import click
lazy from prometheus_client import CollectorRegistry, ProcessCollector, start_http_server
lazy from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from gossip_grpc.cli import show
from gossip_grpc.cli.command_classes import Command
from gossip_grpc.cli.exits import EXIT_FAILURE, EXIT_INCOMPLETE, EXIT_UNAVAILABLE, EXIT_USAGE, fail, warn
from gossip_grpc.cli.options import SharedOptions, output_option
from gossip_grpc.cli.parameter_types import CaseInsensitiveChoice
from gossip_grpc.common.parsing import escape_controls
lazy from gossip_grpc.cli.consul.api import Access, Api, ApiError, read_consul_access
lazy from gossip_grpc.cli.consul.key_copies import KeyCopies, KeyFlow
lazy from gossip_grpc.cli.consul.service_copies import OWN_SERVICE, ServiceCopies, list_services
lazy from gossip_grpc.cli.consul.sync_loop import RECONNECT_INTERVAL, SyncLoop
lazy from gossip_grpc.cli.consul.sync_report import Change, Report
lazy from gossip_grpc.cli.long_running import system_service
lazy from gossip_grpc.process.config import addresses

CONSUL, NODE = "Consul", "gossip-grpc"

_log = logging.getLogger("gossip_grpc.consul_sync")


def _parse_prefixes(_: click.Context, __: click.Parameter, given: tuple[str, ...]) -> tuple[str, ...]:
    for prefix in given:
        if not prefix:
            raise click.BadParameter("it is empty. Give a prefix, or '*' for all keys")
        if prefix != "*" and (prefix.endswith("*") or re.search(r"^/|//|(^|/)\.\.?/", prefix)):
            raise click.BadParameter(f"{prefix!r} is no prefix of keys, such as shop/")
    return tuple(dict.fromkeys("" if prefix == "*" else prefix for prefix in given))


def _parse_name(_: click.Context, __: click.Parameter, name: str | None) -> str | None:
    if name is not None and not re.fullmatch(r"\w[\w.+-]{0,127}", name, re.ASCII):
        raise click.BadParameter("expected letters, digits and _.+-")
    return name


def _parse_listen(_: click.Context, __: click.Parameter, text: str | None) -> addresses.Address | None:
    try:
        return None if text is None else addresses.parse(text)
    except ValueError as error:
        raise click.BadParameter(f"{text!r} is not a valid HOST:PORT: {error}") from None


@click.command(cls=Command)
@click.option(
    "--consul",
    "consul_url",
    metavar="URL",
    envvar="CONSUL_HTTP_ADDR",
    default="127.0.0.1:8500",
    help="An agent of Consul.  [env: CONSUL_HTTP_ADDR; default: 127.0.0.1:8500]",
)
@click.option(
    "--node", "node_url", metavar="URL", default="127.0.0.1:7948", show_default=True, help="The HTTP port of a node."
)
@click.option(
    "--keys-from-consul",
    metavar="PREFIX",
    multiple=True,
    callback=_parse_prefixes,
    help="Copy these keys to the nodes; '*' is all. Repeatable.",
)
@click.option(
    "--keys-to-consul",
    metavar="PREFIX",
    multiple=True,
    callback=_parse_prefixes,
    help="Copy these keys to Consul. Repeatable. The longest prefix decides the direction of a key.",
)
@click.option("--once", is_flag=True, help="Copy the present state, and exit.")
@click.option("--dry-run", is_flag=True, help="Print the changes that are due, and exit without making them.")
@click.option("--remove", is_flag=True, help="Delete the copies of instances, and exit. Copied keys stay.")
@click.option(
    "--only", type=CaseInsensitiveChoice(["consul", "nodes"]), help="With --remove: leave the other system as it is."
)
@click.option(
    "--name", callback=_parse_name, help="Tells this sync's copies from those of another.  [default: the datacenter]"
)
@click.option("--metrics-listen", metavar="HOST:PORT", callback=_parse_listen, help="Serve Prometheus metrics there.")
@click.option(
    "--token-file",
    metavar="FILE",
    help="The node's access token. GOSSIP_TOKEN may hold the token itself.  [env: GOSSIP_TOKEN_FILE]",
)
@click.option("--tls-ca", metavar="FILE", help="PEM file of the CAs of the node.  [env: GOSSIP_TLS_CA]")
@click.option("--tls-name", metavar="NAME", help="Expected name in the node's certificate.  [env: GOSSIP_TLS_NAME]")
@click.option("--insecure", is_flag=True, help="Allow tokens in plaintext between machines.  [env: GOSSIP_INSECURE]")
@output_option()
@click.pass_context
def sync(
    ctx: click.Context,
    /,
    *,
    consul_url: str,
    node_url: str,
    keys_from_consul: tuple[str, ...],
    keys_to_consul: tuple[str, ...],
    once: bool,
    dry_run: bool,
    remove: bool,
    only: str | None,
    name: str | None,
    metrics_listen: addresses.Address | None,
    **security: Any,
) -> None:
    """Copy services in both directions between Consul and the nodes, and keys in one.

    Each instance appears in the other system with its health, on a machine named NAME-copy. A key is overwritten with
    the source's value, so write each prefix in one system only. The command deletes only its own copies, and skips
    the keys of locks. While it is stopped, the copies stay as they are.

    Consul's token and TLS files come from the variables of the `consul` command: CONSUL_HTTP_TOKEN,
    CONSUL_HTTP_TOKEN_FILE, CONSUL_HTTP_SSL, CONSUL_CACERT, CONSUL_CLIENT_CERT, CONSUL_CLIENT_KEY and
    CONSUL_TLS_SERVER_NAME.

    Examples:
      gossip-grpc consul sync --keys-from-consul '*' --dry-run
      gossip-grpc consul sync --keys-from-consul '*' --keys-to-consul shop/
      gossip-grpc consul sync --remove
    """
    if both := set(keys_from_consul) & set(keys_to_consul):
        raise click.UsageError(f"The keys under {min(both) or '*'!r} can be copied in only one direction.")
    if remove and (keys_from_consul or keys_to_consul):
        raise click.UsageError("--remove deletes no keys; omit their prefixes.")
    if only and not remove:
        raise click.UsageError("--only needs --remove.")
    settings = ctx.ensure_object(SharedOptions)
    for option, value in security.items():
        setattr(settings, option, value or getattr(settings, option))
    consul = Api(CONSUL, read_consul_access(consul_url, allows_plaintext=settings.insecure), is_node=False)
    node = Api(NODE, _read_node_access(node_url, settings), is_node=True)
    ctx.call_on_close(consul.close)
    ctx.call_on_close(node.close)
    flows = plan_flows(consul, node, keys_from_consul, keys_to_consul)
    if once or dry_run or remove:
        cleaned = [api for word, api in (("consul", consul), ("nodes", node)) if remove and only in (None, word)]
        _run_once((consul, node), name, flows, cleaned, is_dry_run=dry_run, as_json=settings.json)
    else:
        _run_forever((consul, node), name, flows, metrics_listen)


def plan_flows(consul: Api, node: Api, from_consul: Sequence[str], to_consul: Sequence[str]) -> list[KeyFlow]:
    ends = dict.fromkeys(from_consul, (consul, node)) | dict.fromkeys(to_consul, (node, consul))
    return [
        KeyFlow(prefix, *pair, tuple(other for other in ends if other != prefix and other.startswith(prefix)))
        for prefix, pair in ends.items()
    ]


def copy_once(services: ServiceCopies, keys: KeyCopies, flows: Sequence[KeyFlow], report: Report) -> None:
    """Copy everything. After an outage, the rest is not tried."""
    names: set[str] = set()
    with report.running("the list of services", is_vital=True):
        names = list_services(name for system in services.systems for name in system.get("catalog/services"))
    tasks: list[tuple[str, Callable[[list[str]], object]]]
    tasks = [(f"the service {name}", partial(services.copy_service, name)) for name in sorted(names)]
    tasks += [("the machines", services.delete_empty_machines)]
    tasks += [(flow.task, partial(keys.copy_keys, flow)) for flow in flows]
    for task, run in tasks:
        if not report.list_outages():
            with report.running(task) as problems:
                run(problems)


def remove_copies(
    systems: Sequence[Api], services: ServiceCopies, keys: KeyCopies, report: Report, *, is_dry_run: bool
) -> None:
    """Clean up each system on its own, because Consul may be off already."""
    for system in systems:
        with report.running(f"the copies at {system.name}") as problems:
            services.delete_all(system)
            if system is services.systems[1]:
                keys.delete_ledger(problems)
            if not is_dry_run and OWN_SERVICE in system.get("agent/services"):
                system.put(f"agent/service/deregister/{OWN_SERVICE}")


def _read_node_access(url: str, settings: SharedOptions) -> Access:
    files = settings.tls_ca or "", settings.tls_cert or "", settings.tls_key or ""
    return Access(url, settings.token, *files, settings.tls_name or "", settings.insecure)


def _find_name(systems: tuple[Api, Api]) -> str:
    """The datacenters tell apart the syncs that share a system. Consul lists its own first."""
    return "+".join(dict.fromkeys(system.get("catalog/datacenters")[0] for system in systems))


def _check_rights(consul: Api, flows: Sequence[KeyFlow], problems: list[str]) -> None:
    wanted = [("service", ""), ("node", ""), *(("key", flow.prefix) for flow in flows)]
    problems += [
        f'Consul\'s token lacks the right to read {kind}_prefix "{prefix}", so Consul may hide some of those'
        for kind, prefix in wanted
        if not consul.may_read([(kind, prefix)])
    ]


def _run_once(
    systems: tuple[Api, Api],
    name: str | None,
    flows: Sequence[KeyFlow],
    cleaned: Sequence[Api],
    *,
    is_dry_run: bool,
    as_json: bool,
) -> None:
    changes: list[Change] = []
    report = Report(changes.append, lambda *_: None)
    try:
        name = name or _find_name(systems)
    except ApiError as error:
        advice = ". To clean up only one system, give --only, and the datacenter as --name" if cleaned else ""
        fail(f"{error}{advice}", code=EXIT_FAILURE if error.status else EXIT_UNAVAILABLE)
    services = ServiceCopies(systems, name, report, is_dry_run=is_dry_run)
    keys = KeyCopies(systems[1], name, report, is_dry_run=is_dry_run)
    if cleaned:
        remove_copies(cleaned, services, keys, report, is_dry_run=is_dry_run)
    else:
        with report.running("the rights") as problems:
            _check_rights(systems[0], flows, problems)
        copy_once(services, keys, flows, report)
    if as_json:
        show.as_json_array(change._asdict() for change in changes)
    else:
        show.print_lines(escape_controls(str(change)) for change in changes)
        click.echo(f"{show.format_count(len(changes), 'change')} {'due' if is_dry_run else 'made'}", err=True)
    for problem in report.list_problems():
        warn(problem)
    if outages := report.list_outages():
        fail(*outages, code=EXIT_UNAVAILABLE)
    if report.list_problems():
        raise click.exceptions.Exit(EXIT_INCOMPLETE)


def _run_forever(
    systems: tuple[Api, Api], name: str | None, flows: Sequence[KeyFlow], metrics_listen: addresses.Address | None
) -> None:
    def log_problem(message: str, is_outage: bool) -> None:
        _log.log(logging.ERROR if is_outage else logging.WARNING, "%s", escape_controls(message))

    report = Report(lambda change: _log.info("%s", escape_controls(str(change))), log_problem)
    with system_service() as report_ready:
        logging.basicConfig(format="%(asctime)s %(levelname)s %(message)s")
        _log.setLevel(logging.INFO)
        if metrics_listen is not None:
            _serve_metrics(metrics_listen, report)
        hidden: list[str] = []
        while True:
            with report.running("the start", is_vital=True):
                name = name or _find_name(systems)
                _check_rights(systems[0], flows, hidden)
            if name and not report.list_outages():
                break
            time.sleep(RECONNECT_INTERVAL)
        for message in hidden:
            _log.warning("%s", message)
        _log.info("the sync %s is running", name)
        report_ready()
        SyncLoop(ServiceCopies(systems, name, report), KeyCopies(systems[1], name, report), flows, report).run()


class _Metrics:
    def __init__(self, report: Report) -> None:
        self._report = report

    def collect(self) -> Iterator[Metric]:
        is_up, skipped = not self._report.list_outages(), len(self._report.list_problems())
        yield GaugeMetricFamily("gossip_consul_sync_up", "1 while both systems respond.", value=is_up)
        yield GaugeMetricFamily("gossip_consul_sync_problems", "What cannot be copied or deleted.", value=skipped)
        changes = CounterMetricFamily(
            "gossip_consul_sync_changes", "Writes and deletes of copies.", labels=("system", "kind", "action")
        )
        counts = self._report.count_changes()
        for labels in product((CONSUL, NODE), ("instance", "machine", "key"), ("put", "delete")):
            changes.add_metric(labels, counts.get(labels, 0))
        yield changes


def _serve_metrics(listen: addresses.Address, report: Report) -> None:
    registry = CollectorRegistry()
    registry.register(_Metrics(report))
    ProcessCollector(registry=registry)
    try:
        start_http_server(listen.port, listen.host, registry)
    except OSError as error:
        fail(f"cannot serve metrics on {listen}: {error.strerror}", code=EXIT_USAGE)
