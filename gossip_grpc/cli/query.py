"""`gossip-grpc query`: asks members a question, and answers one with a command."""

import json
import sys
import time
from functools import partial
from typing import IO

import click

from gossip_grpc.cli import show
from gossip_grpc.cli.command_classes import CommandGroup
from gossip_grpc.cli.exits import EXIT_INCOMPLETE, warn
from gossip_grpc.cli.handlers import (
    HandlerCommand,
    command_argument,
    connect_to_node,
    handler_process,
    retry_option,
    tag_option,
)
from gossip_grpc.cli.options import SharedOptions, node_options
from gossip_grpc.cli.values import read_content
from gossip_grpc.common.parsing import escape_controls, split_list
from gossip_grpc.common.queries import MAX_PAYLOAD_BYTES
lazy from gossip_grpc.client import Answer, Query, QueryResult


@click.group(cls=CommandGroup)
@node_options(hidden=True)
def query() -> None:
    """Ask members, and collect their answers.

    A member passes a query to a responder, which is one of its clients. The node itself never runs a command.
    """


@query.command()
@click.argument("name")
@click.argument("payload", required=False)
@click.option("--file", type=click.File("rb"), metavar="PATH", help="Send the content of a file, as bytes.")
@click.option("--node", "nodes", metavar="NAME", multiple=True, help="Only this member; repeatable.")
@tag_option("Only members with this tag; repeatable.")
@node_options()
@click.pass_context
def ask(
    ctx: click.Context,
    name: str,
    payload: str | None,
    file: IO[bytes] | None,
    nodes: tuple[str, ...],
    tags: dict[str, str],
) -> None:
    """Ask all live members, or some, and print their answers as they arrive.

    The command ends when every member has answered, or after --timeout. PAYLOAD is text of up to 64 KiB, and `-` reads
    it from standard input. In JSON, each answer is one line, and the last line is a summary.

    The exit code is 0 if all members have succeeded, and 1 if none matches. It is 6 if one has not succeeded, or if the
    node is out of sync and may have left out members.

    Examples:
      gossip-grpc query ask uptime
      gossip-grpc query ask reload v1.2.3 --tag role=web --timeout 30s
      gossip-grpc query ask version --node web-1 --output json
    """
    settings = ctx.ensure_object(SharedOptions)
    content = "" if payload is None and file is None else read_content(payload, file, "PAYLOAD")
    # An empty name stays, so that an unset shell variable does not address all members.
    names = [name for text in nodes for name in split_list(text) or [""]]
    with settings.client() as client:
        print_answer = _print_json_answer if settings.json else _print_answer
        result = client.query.ask(
            name, content, nodes=names or None, tags=tags or None, timeout=settings.timeout, on_answer=print_answer
        )
    _print_summary(result, as_json=settings.json)
    ctx.exit(0 if result.ok else EXIT_INCOMPLETE)


def _split_lines(text: str) -> list[str]:
    if sys.stdout.isatty():
        return text.expandtabs().splitlines()
    return [show.format_cell(line) for line in text.removesuffix("\n").split("\n")] if text else []


def _print_answer(answer: Answer) -> None:
    payload = answer.payload
    lines = _split_lines(payload) if isinstance(payload, str) else [show.format_cell(payload)]
    if not answer.ok:
        lines.append(f"[{answer.status}] {answer.error}")
    click.echo("\n".join(f"{answer.node_id}: {escape_controls(line)}" for line in lines or ["[ok]"]))


def _print_json_answer(answer: Answer) -> None:
    fields = {"node_id": answer.node_id, "status": answer.status, "payload": show.value_as_json(answer.payload)}
    click.echo(json.dumps({"kind": "answer", **fields, "error": answer.error}))


def _print_summary(result: QueryResult, *, as_json: bool) -> None:
    asked, failed = len(result.answers), sorted(answer.node_id for answer in result if not answer.ok)
    if as_json:
        members = {"asked": asked, "failed": failed, "skipped": result.skipped}
        click.echo(json.dumps({"kind": "summary", "ok": result.ok, **members, "sync": show.sync_as_json(result.sync)}))
        return
    others = f"; not {', '.join(failed)}" if failed else ""
    click.echo(f"{asked - len(failed)} of {show.format_count(asked, 'member')} succeeded{others}", err=True)
    if result.skipped:
        warn(f"dead members were not asked: {', '.join(result.skipped)}")
    if result.sync.problem:
        warn(f"the asking node is out of sync: it {result.sync.problem}")


@query.command()
@click.argument("name")
@retry_option
@command_argument
@node_options()
@click.pass_obj
def respond(settings: SharedOptions, name: str, retry: bool, command: tuple[str, ...]) -> None:
    """Answer the queries called NAME by running COMMAND, until Ctrl-C.

    COMMAND runs without a shell. It receives the payload on standard input, and the variables GOSSIP_QUERY,
    GOSSIP_QUERY_ID and GOSSIP_QUERY_FROM. Its standard output, up to 64 KiB, is the answer, which counts as failed
    unless the exit code is 0. At the query's deadline, it and its children get SIGTERM, and SIGKILL 5 s later.
    Up to 32 run concurrently.

    The responder answers for one member, so --address must name a single node. It reconnects if that node restarts.

    Examples:
      gossip-grpc query respond uptime -- uptime
      gossip-grpc query respond reload -- nginx -s reload
    """
    with (
        handler_process(command) as handler,
        settings.client() as client,
        connect_to_node(lambda: client.query.respond(name, partial(_run_query, handler)), retry=retry),
    ):
        handler.report_ready(f"responding to {name}")
        while True:
            time.sleep(1)  # wakes up to handle a signal that another thread received


def _run_query(handler: HandlerCommand, asked: Query) -> str | bytes:
    variables = {"GOSSIP_QUERY": asked.name, "GOSSIP_QUERY_ID": asked.id, "GOSSIP_QUERY_FROM": asked.asked_by}
    return handler.run(asked.payload, variables, asked.seconds_left, max_output=MAX_PAYLOAD_BYTES)
