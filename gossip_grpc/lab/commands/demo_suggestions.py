"""Commands to try on the cluster of `gossip-grpc demo --keep`. They work as printed."""

import json
import shutil
import sys
from collections.abc import Mapping
from pathlib import Path

from gossip_grpc.cli.exits import PROGRAM
from gossip_grpc.common.platforms.children import quote_argument
lazy from gossip_grpc.lab.demo.checks import ExpectedData
lazy from gossip_grpc.lab.demo.nodes import NodeProcesses

_PREFERRED_KEY = "services/http/tcp"


def suggest_commands(cluster: NodeProcesses, addresses: Mapping[str, str], expected: ExpectedData) -> list[str]:
    """The lines to print.

    Args:
        cluster: the nodes.
        addresses: node -> client address, for the nodes that respond.
        expected: the data that they hold.
    """
    if not addresses:
        return ["No node is responding."]
    nodes = list(addresses)
    first, other, last = addresses[nodes[0]], addresses[nodes[1 % len(nodes)]], addresses[nodes[-1]]
    key = _PREFERRED_KEY if _PREFERRED_KEY in expected.values else next(iter(expected.values), _PREFERRED_KEY)
    pull = {"sender": {"cluster": cluster.cluster}, "digest": {}}
    commands = [
        f"{_program_command()} {command}"
        for command in (
            f"members --address {first}",
            f"kv get {quote_argument(key)} --address {other}",
            f"kv put greeting hello --address {first}",
            f"kv get greeting --address {last}",
            f"counter list --address {other}",
            *(f"set get {quote_argument(name)} --address {first}" for name in list(expected.sets)[:1]),
            f"status --address {last}",
            f"leave --address {last}",
        )
    ]
    commands += [
        f"grpcurl -plaintext {first} list",
        f"grpcurl -plaintext -d {_quote_json({'key': key})} {first} gossip.v1.KeyValueService/Get",
        f"grpcurl -plaintext {other} gossip.v1.ClusterService/GetStatus",
        f"grpcurl -plaintext -d {_quote_json(pull)} {cluster.peer_address(nodes[0])} gossip.v1.PeerService/Pull",
    ]
    lines = [
        "",
        f"The cluster runs until you press Ctrl-C. Web UI: {cluster.page(nodes[0])}",
        "",
        "Try from another terminal:",
        "",
        *(f"  {line}" for line in commands),
        "",
    ]
    if shutil.which("grpcurl") is None:
        lines += ["(grpcurl is at https://github.com/fullstorydev/grpcurl.)", ""]
    return lines


def _quote_json(document: object) -> str:
    return quote_argument(json.dumps(document, separators=(",", ":"), ensure_ascii=False))


def _program_command() -> str:
    """The command by which this program can be started from the current directory."""
    here = Path(sys.argv[0])
    if shutil.which(PROGRAM):
        return PROGRAM
    if here.name == PROGRAM:
        return quote_argument(str(here))
    return f"{quote_argument(sys.executable)} -m gossip_grpc"
