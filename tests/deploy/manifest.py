"""Reads a container of a manifest as the kubelet does."""

import re
from typing import Any


def environment(
    container: Any,
    *,
    pod: str = "shop-gossip-grpc-0",
    address: str = "10.1.2.3",
    namespace: str = "web",
    zone: str = "",
) -> dict[str, str]:
    """The environment variables that the container gets."""
    fields = {
        "metadata.name": pod,
        "metadata.namespace": namespace,
        "spec.nodeName": "machine-1.example",
        "status.podIP": address,
        "metadata.labels['topology.kubernetes.io/zone']": zone,
    }
    found: dict[str, str] = {}
    for each in container["env"]:
        if "valueFrom" in each:
            found[each["name"]] = fields[each["valueFrom"]["fieldRef"]["fieldPath"]]
        else:
            found[each["name"]] = re.sub(
                r"\$\$|\$\((\w+)\)", lambda name: found[name[1]] if name[1] else "$", each["value"]
            )
    return found
