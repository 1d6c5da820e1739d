"""Admins at an office and a branch edit one directory through a restart and a partition. Then the branch closes.

Usage: python two_offices.py
"""

import logging
import shutil
import sys
import tempfile
import time
from collections import Counter
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

from admins import Admin, find_missing_writes

from gossip_grpc import BlockingNode, Client, Config, DeadlineError
from gossip_grpc.client import Dot
from gossip_grpc.testing import partition

TIMEOUT = 60.0
OFFICE = ("office-1", "office-2")


def start_node(stack: ExitStack, config: Config) -> BlockingNode:
    node = stack.enter_context(BlockingNode(config))
    node.wait_ready()
    return node


def start_nodes(stack: ExitStack, folder: Path) -> list[BlockingNode]:
    nodes: list[BlockingNode] = []
    for name in (*OFFICE, "branch-1"):
        config = Config(
            node_id=name,
            profile="wan",
            zone=name.partition("-")[0],
            initial_voters=OFFICE if name in OFFICE else (),
            conditional_prefixes=("logins/", "users/") if name in OFFICE else (),
            data_dir=str(folder / name),
            history_prefixes=("*",),
            peer_listen="127.0.0.1:0",
            client_listen="127.0.0.1:0",
            join=tuple(node.peer_address for node in nodes),
        )
        nodes.append(start_node(stack, config))
    return nodes


def restart_node(stack: ExitStack, node: BlockingNode) -> BlockingNode:
    config = replace(node.config, peer_listen=node.peer_address, client_listen=node.client_address)
    node.stop()
    return start_node(stack, config)


def start_admins(stack: ExitStack, office: Client, branch: Client) -> list[Admin]:
    return [stack.enter_context(Admin(client, is_at_office=client is office)) for client in (office, branch) * 2]


def report_changes(title: str, admins: list[Admin]) -> dict[Dot, str]:
    outcomes = sum((admin.outcomes for admin in admins), Counter[str]())
    print(f"{title}: {', '.join(f'{count} {kind}' for kind, count in outcomes.most_common())}")
    return {dot: key for admin in admins for dot, key in admin.writes.items()}


def main(stack: ExitStack, folder: Path) -> int:
    nodes = start_nodes(stack, folder)
    at_nodes = [stack.enter_context(Client(node.client_address, timeout=TIMEOUT)) for node in nodes]
    office = stack.enter_context(Client([node.client_address for node in nodes[:2]], timeout=TIMEOUT))
    branch = at_nodes[2]

    with ExitStack() as working:
        admins = start_admins(working, office, branch)
        for index in (0, 1):
            time.sleep(2)  # the admins edit meanwhile
            nodes[index] = restart_node(stack, nodes[index])
    writes = report_changes("While the office restarts", admins)

    with partition(nodes[:2], nodes[2:]):
        with ExitStack() as working:
            admins = start_admins(working, office, branch)
            time.sleep(4)  # long enough for both sites to edit the same fields
        writes |= report_changes("While the branch is offline", admins)
        print("The branch reports:", next(problem for problem in branch.status().problems if "only at" in problem))
        try:
            branch.leave(wait=True, timeout=1)
        except DeadlineError:
            print("The branch cannot leave yet, and keeps running.")

    missing = find_missing_writes(writes, at_nodes)
    print(f"Of {len(writes)} acknowledged writes, {len(missing)} are neither in the final state nor in a history.")

    branch.wait_for_copies(other_site=True, timeout=60)  # a conflict shows only once the sites have synced
    displaced = branch.kv.displaced()  # a journal ends with its disk, so a real operator saves this
    print(f"{len(displaced)} writes of the branch were replaced by the office.")
    branch.kv.put("sales/last", "one lamp")
    at_branch = list(branch.kv.list())
    branch.leave(wait=True)
    nodes[2].stop()
    shutil.rmtree(folder / "branch-1")
    office.adopt(branch.session)
    is_whole = list(office.kv.list()) == at_branch
    print(f"The branch has left, and its disk is deleted. The office has {'all' if is_whole else 'NOT all'} its keys.")
    return 0 if is_whole and not missing else 1


if __name__ == "__main__":
    logging.disable(logging.WARNING)  # the nodes would report the partition
    with tempfile.TemporaryDirectory() as path, ExitStack() as running:
        sys.exit(main(running, Path(path)))
