"""`gossip-grpc event`: cluster-wide pub/sub."""

from typing import IO

import click

from gossip_grpc.cli import show, watching
from gossip_grpc.cli.command_classes import CommandGroup
from gossip_grpc.cli.handlers import handle_events
from gossip_grpc.cli.kv import session_as_json
from gossip_grpc.cli.long_running import long_running
from gossip_grpc.cli.options import SharedOptions, copies_option, node_options, request_id_option, session_option
from gossip_grpc.cli.values import read_content
lazy from gossip_grpc.client import SubscriptionEvent
lazy from gossip_grpc.client.operations.events import publish_event


@click.group(cls=CommandGroup)
@node_options(hidden=True)
def event() -> None:
    """Publish and subscribe to events.

    An event is delivered once to each subscriber on every node. Events from one node arrive in order. Nodes retain an
    event for one minute by default.
    """


event.add_command(handle_events)


@event.command()
@click.argument("topic")
@click.argument("payload", required=False)
@click.option("--file", type=click.File("rb"), metavar="PATH", help="Publish the content of a file, as bytes.")
@click.option("--ordering-key", default="", metavar="KEY", help="Passed on to subscribers.")
@request_id_option
@copies_option
@node_options()
@session_option()
@click.pass_obj
def publish(
    settings: SharedOptions,
    topic: str,
    payload: str | None,
    file: IO[bytes] | None,
    ordering_key: str,
    request_id: str | None,
) -> None:
    """Publish an event.

    PAYLOAD is text. `-` reads it from standard input as UTF-8, keeping all newlines. For bytes use --file, which also
    accepts `-`.

    If a response is lost, the command retries, and subscribers still receive the event once. If the command fails, it
    is safe to retry with the same --request-id.

    Examples:
      gossip-grpc event publish deploys/web v1.2.3
      gossip-grpc event publish deploys/web --file plan.pb --ordering-key web
    """
    content = read_content(payload, file, "PAYLOAD")
    with settings.runner() as client:
        session = client.run(publish_event(topic, content, ordering_key, request_id=request_id))
    if settings.json:
        show.as_json({"topic": topic, **session_as_json(session, client)})


@event.command()
@click.argument("topics", nargs=-1, required=True, metavar="TOPIC...")
@click.option("--retained", is_flag=True, help="Start with the events that the node has retained.")
@watching.resume_option
@node_options()
@session_option()
@click.pass_obj
@long_running()
def subscribe(settings: SharedOptions, topics: tuple[str, ...], retained: bool, resume: str) -> None:
    """Print the events of each TOPIC as they arrive, until Ctrl-C.

    A TOPIC that ends in * is a prefix; quote it so that the shell does not expand it. Each event is one line: topic,
    ordering key if any, payload, origin and Lamport clock. On a terminal, long payloads are truncated.

    In JSON, each line is an object with a token. `--resume TOKEN` continues after that event, with the same topics. If
    the node no longer has the later events, it sends all retained ones. A `reset` line says whether events may be lost
    or may repeat (`reset_cause` in JSON).

    Examples:
      gossip-grpc event subscribe deploys/web
      gossip-grpc event subscribe 'deploys/*' alerts --retained
      gossip-grpc event subscribe '*' --output json | jq -r .payload
    """
    with settings.client() as client:
        stream = client.event.subscribe(*topics, retained=retained, token=resume, report_sync=True)
        watching.print_events(stream, as_json=settings.json, about=_describe_event, facts=_event_fields)


def _describe_event(received: SubscriptionEvent) -> str:
    published = received.event
    if published is None:
        return ""
    key = f" [{show.format_cell(published.ordering_key)}]" if published.ordering_key else ""
    return f"{show.format_cell(published.topic)}{key}: {watching.format_value(published.payload)}"


def _event_fields(received: SubscriptionEvent) -> dict[str, object]:
    published = received.event
    if published is None:
        return {**dict.fromkeys(("topic", "payload", "ordering_key")), "reset_cause": received.reset_cause}
    return {
        "topic": published.topic,
        "payload": show.value_as_json(published.payload),
        "ordering_key": published.ordering_key,
        "reset_cause": None,
    }
