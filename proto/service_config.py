"""Prints the gRPC service config that retries the calls which the schema's rules declare safe.

generate.py runs this in the generator's environment, with the names of the freshly generated modules as arguments.

Two kinds of method are left out. A service config cannot check that a request has a `request_id`, and a retry without
one would count twice. A stream that a node rejects needs a new connection, whereas gRPC would retry on the same one.
"""

import importlib
import json
import sys

RETRY_POLICY = {
    "maxAttempts": 5,  # the most that gRPC allows by default
    "initialBackoff": "0.2s",
    "maxBackoff": "2s",
    "backoffMultiplier": 2,
    "retryableStatusCodes": ["UNAVAILABLE"],
}


def find_safe_methods(modules: list[str]) -> list[dict[str, str]]:
    """Returns the unary methods that are safe to retry with any request, as a service config names them."""
    common = importlib.import_module("gossip.v1.common_pb2")
    names = []
    for module in modules:
        for service in importlib.import_module(module).DESCRIPTOR.services_by_name.values():
            for method in service.methods:
                rule = method.GetOptions().Extensions[common.rule]
                is_unary = not method.client_streaming and not method.server_streaming
                if is_unary and rule.retry in (common.RETRY_READ_ONLY, common.RETRY_IDEMPOTENT):
                    names.append({"service": service.full_name, "method": method.name})
    return names


if __name__ == "__main__":
    config = {"methodConfig": [{"name": find_safe_methods(sys.argv[1:]), "retryPolicy": RETRY_POLICY}]}
    sys.stdout.write(json.dumps(config, indent=2) + "\n")
