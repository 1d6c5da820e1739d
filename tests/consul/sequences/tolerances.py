"""The table of the differences from Consul 1.7.3 that a node may show. Any other one fails the test."""

import re
from collections.abc import Callable
from typing import Any, NamedTuple

from gossip_grpc.node.web.consul.agent import DEFAULT_REASON
from tests.consul.agents import AGENTS, THIRD_NODE
from tests.consul.sequences.differences import ABSENT, ORDER, STATUS, Difference
from tests.consul.sequences.sides import Snapshot
from tests.consul.sequences.steps import BRIEF_CHECK, PROBES


class Rule(NamedTuple):
    """A tolerated difference. `applies` also gets Consul's reads: for a response, those before the call."""

    name: str
    reason: str
    applies: Callable[[Difference, Snapshot], object]


def _is_unknown_id(found: Difference, consul: Snapshot) -> bool:
    if found.field != STATUS or found.ours[0] != 404:
        return False
    if called := re.fullmatch(
        r"PUT agent/(check|service)/(?:deregister|pass|warn|fail|update)/([^?]+).*", found.request
    ):
        return called[2] not in consul[found.member][f"agent/{called[1]}s"].body
    return bool(re.fullmatch(r'ServiceID ".*" does not exist', str(found.theirs[1])))


def _is_output(found: Difference) -> bool:
    return found.field == "Output" and isinstance(found.ours, str)


def _is_agents_wording(found: Difference, _: Snapshot) -> bool:
    if not _is_output(found):
        return False
    check_id = found.parent["CheckID"]
    return check_id in (*PROBES, "serfHealth") or (check_id == BRIEF_CHECK and found.ours.startswith("no heartbeat"))


def _is_delayed_output(found: Difference, _: Snapshot) -> bool:
    if not _is_output(found) or found.request.startswith("GET agent/"):
        return False
    return found.parent["Node"] in AGENTS or (found.parent["Status"] == "passing" and not found.ours)


def _is_outdated_copy(found: Difference, consul: Snapshot) -> bool:
    if field := next((name for name in ("ServiceName", "ServiceTags") if name in found.place), None):
        node, _, check_id = found.place[found.place.index(field) - 1].rpartition("/")
    elif found.request.startswith("GET health/checks/") and len(found.place) == 1:
        field, (node, _, check_id) = "ServiceName", found.field.rpartition("/")
    else:
        return False
    node, reads = node or found.member, consul[AGENTS[0]]
    copies = [
        *reads["health/state/any"].body,
        *(one for agent in AGENTS for one in consul[agent]["agent/checks"].body.values()),
    ]

    def is_outdated(check: Any) -> bool:
        service = reads[f"catalog/node/{node}"].body["Services"][check["ServiceID"]]
        return check[field] != (service["Service"] if field == "ServiceName" else service["Tags"] or [])

    return any(
        is_outdated(one) for one in copies if (one["Node"], one["CheckID"]) == (node, check_id) and one["ServiceID"]
    )


def _is_own_value(found: Difference, _: Snapshot) -> bool:
    is_node_id = found.field == "ID" and "Node" in found.parent and found.parent["Node"] in AGENTS
    is_own = is_node_id or found.field in ("CreateIndex", "ModifyIndex", "LockIndex", "ContentHash")
    return is_own and type(found.theirs) is type(found.ours)


def _is_about_servers(found: Difference, _: Snapshot) -> bool:
    is_third = found.theirs is ABSENT and found.field.partition("/")[0] == THIRD_NODE
    is_service = found.place[:2] == ("Services", "consul")
    return is_third or (is_service and (found.ours is not ABSENT or len(found.place) > 2))


RULES = (
    Rule(
        "unknown IDs",
        "Consul has responded with 404 since 1.11, and 1.7 with 200 or 500. A node responds with 404, except to a"
        " deregistration of an ID that no node has.",
        _is_unknown_id,
    ),
    Rule(
        "newer fields",
        "Consul has added these fields since 1.7.",
        lambda found, _: (
            found.theirs is ABSENT
            and found.field in ("Interval", "Timeout", "ExposedPort", "Datacenter", "PeerName", "ServiceSocketPath")
        ),
    ),
    Rule(
        "invalid requests",
        "Consul responds with 500 to some invalid requests, which makes clients retry them. A node responds with 400.",
        lambda found, _: found.field == STATUS and (found.theirs[0], found.ours[0]) == (500, 400),
    ),
    Rule(
        "error messages",
        "A node words its errors itself, and says how to fix them.",
        lambda found, _: (
            isinstance(found.theirs, str)
            and isinstance(found.ours, str)
            and (
                found.field == "What"
                or (not found.place and found.parent.status >= 400 and "format=" not in found.request)
            )
        ),
    ),
    Rule(
        "wording of outputs",
        "The output of a probe or an expiry has the messages of the agent's own libraries.",
        _is_agents_wording,
    ),
    Rule(
        "default reason",
        "Each has its own text for maintenance without a reason.",
        lambda found, _: found.field == "Notes" and found.ours == DEFAULT_REASON and "no reason" in str(found.theirs),
    ),
    Rule(
        "outputs in the catalog",
        "Both delay a change of the output alone, and a node replicates none while a check passes.",
        _is_delayed_output,
    ),
    Rule(
        "outdated copies",
        "A check in Consul keeps the name and tags that its service had when the check was last written.",
        _is_outdated_copy,
    ),
    Rule("own values", "Each cluster has its own indexes, hashes and node IDs, of the same type.", _is_own_value),
    Rule(
        "indexes of registrations",
        "Registrations pass through no common log, so only keys and sessions have indexes.",
        lambda found, _: (
            found.field in ("CreateIndex", "ModifyIndex")
            and found.ours is ABSENT
            and found.request.startswith(("GET agent/", "GET catalog/", "GET health/"))
        ),
    ),
    Rule(
        "servers",
        "This test has one server of Consul and three voters, whose service `consul` has their ports and versions.",
        _is_about_servers,
    ),
    Rule(
        "service mesh",
        "A node has neither a service mesh nor network segments, whose fields are empty here.",
        lambda found, _: (
            found.ours is ABSENT
            and found.field in ("Proxy", "Connect", "ServiceProxy", "ServiceConnect", "consul-network-segment")
        ),
    ),
    Rule(
        "headers in a body",
        "A transaction that only reads repeats Consul's headers as undocumented fields, whose index is always 0.",
        lambda found, _: (
            found.request == "PUT txn"
            and found.ours is ABSENT
            and found.place in (("Index",), ("LastContact",), ("KnownLeader",), ("ConsistencyLevel",))
        ),
    ),
    Rule(
        "null for empty",
        "Go encodes an empty map or list as null or not, depending on how it was made.",
        lambda found, _: found.theirs is None and found.ours in ({}, []),
    ),
    Rule(
        "order",
        "Consul promises no order in the catalog or of sessions, and lists the tags of `catalog/services` at random.",
        lambda found, _: (
            found.field == ORDER
            and not found.request.startswith(("GET kv/", "PUT txn"))
            and not {"Tags", "ServiceTags"} & set(found.place)
        ),
    ),
)


def is_tolerated(found: Difference, consul: Snapshot) -> bool:
    return any(rule.applies(found, consul) for rule in RULES)
