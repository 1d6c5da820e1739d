"""Serves service instances as scrape targets for Prometheus HTTP service discovery."""

import asyncio
import re
from collections.abc import AsyncIterator, Iterator
from typing import Any
from urllib.parse import parse_qsl

from gossip_grpc.common import parsing
from gossip_grpc.core.engine import Engine
from gossip_grpc.core.model.limits import MAX_PAGE
from gossip_grpc.errors import LocalError, NotReadyError, ProtocolError
from gossip_grpc.gen.gossip.v1 import discovery_pb2
from gossip_grpc.node.discovery.completeness import is_awaiting_instances, is_awaiting_members
from gossip_grpc.node.server.methods import MethodTable
from gossip_grpc.node.web.calls import HttpCaller, send_error
from gossip_grpc.node.web.http import HttpExchange
from gossip_grpc.process.config import addresses

PREFIX = "__meta_gossip_"
"""The prefix of all labels. Prometheus drops them unless a relabeling rule keeps them."""

_NO_LABEL = re.compile(r"[^a-zA-Z0-9_]")


class ScrapeTargets:
    """Serves `/sd/prometheus`. The optional filters `?service=NAME` and `&tag=TAG` both accept lists.

    Args:
        methods: the client API, which enforces that the caller may read the services.
    """

    def __init__(self, engine: Engine, methods: MethodTable) -> None:
        self._engine = engine
        self._methods = methods

    async def handle_request(self, exchange: HttpExchange) -> None:
        found: list[dict[str, Any]] = []
        try:
            filters = _parse_query(exchange)
            for service in filters["service"] or [""]:
                instances = self._iter_instances(service, HttpCaller(exchange))
                found += [_scrape_target(one) async for one in instances if _has_tags(one, filters["tag"])]
            is_awaiting = is_awaiting_members if found else is_awaiting_instances
            if is_awaiting(self._engine, asyncio.get_running_loop().time()):
                raise NotReadyError("the node has only just synced, so instances may still be registering again")
        except ProtocolError as error:
            await send_error(exchange, error)
            return
        await exchange.respond_json(found)

    async def _iter_instances(self, service: str, caller: HttpCaller) -> AsyncIterator[discovery_pb2.Instance]:
        request = discovery_pb2.DiscoveryServiceListRequest(service=service, page_size=MAX_PAGE)
        while True:
            page = await self._methods.handle_unary("/gossip.v1.DiscoveryService/List", request, caller)
            if not page.sync.has_synced:  # after an error Prometheus keeps its targets; an empty list would drop them
                raise NotReadyError(f"the node {page.sync.problem}, so it may not know all instances")
            if page.returning:
                raise NotReadyError("the nodes have only just restarted, and some instances are not back yet")
            for instance in page.instances:
                if instance.port and not instance.is_foreign:
                    yield instance
            request.page_token = page.next_page_token
            if not request.page_token:
                return


def _parse_query(exchange: HttpExchange) -> dict[str, list[str]]:
    """Parse the service and tag filters. Raise LocalError for an unknown or empty one, which would select all."""
    filters: dict[str, list[str]] = {"service": [], "tag": []}
    for name, text in parse_qsl(exchange.query, keep_blank_values=True):
        if name not in filters:
            raise LocalError(f"invalid query: {parsing.unknown_name_message(name, filters)}", field=name)
        if not (items := parsing.split_list(text)):
            raise LocalError(f"{name} is empty; give it a value, or omit it to select all", field=name)
        filters[name] += [text] if name == "tag" else map(str.lower, items)
    return {name: list(dict.fromkeys(items)) for name, items in filters.items()}


def _has_tags(instance: discovery_pb2.Instance, wanted: list[str]) -> bool:
    """A text with separators is either one tag, such as `middlewares=auth,gzip`, or a list of tags."""
    tags = set(instance.tags)
    return all(text in tags or tags.issuperset(parsing.split_list(text)) for text in wanted)


def _scrape_target(instance: discovery_pb2.Instance) -> dict[str, Any]:
    return {"targets": [addresses.join(instance.address, instance.port)], "labels": dict(_target_labels(instance))}


def _target_labels(instance: discovery_pb2.Instance) -> Iterator[tuple[str, str]]:
    yield f"{PREFIX}service", instance.service
    yield f"{PREFIX}health", discovery_pb2.InstanceHealth.Name(instance.health).rpartition("_")[2].lower()
    yield f"{PREFIX}node", instance.node_id
    yield f"{PREFIX}zone", instance.zone
    if instance.id:
        yield f"{PREFIX}id", instance.id
    for name, value in sorted(instance.metadata.items()):
        yield f"{PREFIX}metadata_{_NO_LABEL.sub('_', name)}", value
    yield f"{PREFIX}tags", f",{','.join(instance.tags)},"  # so that rules can match ",v2,"
    for tag in instance.tags:
        name, equals, value = tag.partition("=")
        if equals:
            yield f"{PREFIX}tag_{_NO_LABEL.sub('_', name)}", value
