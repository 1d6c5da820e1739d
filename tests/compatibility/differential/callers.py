"""Starts nodes, calls them, and records the results."""

import base64
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.request
from contextlib import suppress
from itertools import islice

import grpc
from click.testing import CliRunner
from google.protobuf import json_format, message_factory

from gossip_grpc import BlockingNode, Client, Config, GossipError
from gossip_grpc.cli.root import root
from tests.compatibility.differential.fields import METHODS, list_used_fields
from tests.compatibility.differential.observations import describe, describe_error

TIMEOUT = 120.0

WORK_SAMPLES = 15

WINDOW_SECONDS = 7 * 86400
WINDOW = f"{WINDOW_SECONDS}s"

USED_FIELDS = "used fields"
"""The entry of the results that names the fields of all valid requests."""


def encode(value):
    return base64.b64encode(value).decode() if isinstance(value, bytes) else value


def wait_until(condition):
    deadline = time.monotonic() + TIMEOUT
    while not (found := condition()):
        assert time.monotonic() < deadline, "the condition has not become true"
        time.sleep(0.05)
    return found


def text(value):
    return {"text": value}


class Daemon:
    """A node in its own process, with a disk and an HTTP port."""

    def __init__(self, stack, name, addresses, *, is_voter=False):
        self.peer_address, self.client_address, self.http_address = addresses
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        flags = [
            f"--{port}-listen={address}" for port, address in zip(("peer", "client", "http"), addresses, strict=True)
        ]
        environment = os.environ | {"GOSSIP_HISTORY_PREFIXES": "fruit/"}
        if is_voter:
            environment["GOSSIP_INITIAL_VOTERS"] = name
            environment |= {"GOSSIP_STRICT_CONDITIONS": "on"} if hasattr(Config, "strict_conditions") else {}
        command = [sys.executable, "-m", "gossip_grpc", "node", f"--node-id={name}", f"--data-dir={folder}", *flags]
        self.process = stack.enter_context(subprocess.Popen(command, env=environment, stdout=sys.stderr))
        stack.callback(self.process.kill)

    def is_ready(self):
        assert self.process.poll() is None, "a daemon has exited"
        with suppress(GossipError), Client(self.client_address, timeout=1) as client:
            return client.status().ready
        return False

    def read_cpu_time(self):
        return time.clock_gettime(~self.process.pid << 3 | 2)  # Linux's clock of another process


def embed(stack, name, seed, **settings):
    ports = {"peer_listen": "127.0.0.1:0", "client_listen": "127.0.0.1:0"}
    node = stack.enter_context(BlockingNode(Config(node_id=name, join=(seed.peer_address,), **ports, **settings)))
    node.wait_ready()
    return node


class Caller:
    """Calls one node, and records the results under the name of a deployment."""

    def __init__(self, stack, seen, deployment, node):
        self.seen, self.deployment, self.node = seen, deployment, node
        self.channel = stack.enter_context(grpc.insecure_channel(node.client_address))
        self.client = stack.enter_context(Client(node.client_address, timeout=TIMEOUT))
        self.node_id, self._requests = self.client.status().node_id, {}

    def count_fields(self, call):
        self.seen.setdefault(USED_FIELDS, {}).update(dict.fromkeys(list_used_fields(self._requests[call]), True))

    def record(self, name, observation):
        key = f"{self.deployment}: {name}"
        assert key not in self.seen, f"{key} needs another label"
        self.seen[key] = observation

    def start(self, name, channel=None, /, **fields):
        """Start an RPC with a request in the JSON mapping. Return None if this release cannot express that call."""
        if (method := METHODS.get(name)) is None:
            return None
        request, response = map(message_factory.GetMessageClass, (method.input_type, method.output_type))
        try:
            message = json_format.ParseDict(fields, request())
        except json_format.ParseError:
            return None
        kind = "_".join("stream" if one else "unary" for one in (method.client_streaming, method.server_streaming))
        path = f"/{method.containing_service.full_name}/{method.name}"
        send = getattr(channel or self.channel, kind)(path, request.SerializeToString, response.FromString)
        send = send if method.server_streaming else send.future
        timeout = None if name.endswith(("Watch", "WatchMembers", "Subscribe")) else TIMEOUT
        call = send(iter([message]) if method.client_streaming else message, timeout=timeout)
        self._requests[call] = message
        return call

    def finish(self, name, label, call, count=None, view=describe):
        """Record a call's response, the next `count` of its stream, or its error. Return the last response."""
        if call is None:
            return None
        try:
            responses = list(islice(call, count)) if METHODS[name].server_streaming else [call.result()]
        except grpc.RpcError as error:
            if error.code() is not grpc.StatusCode.INVALID_ARGUMENT:
                self.count_fields(call)
            return self.record(f"{name} {label}".strip(), {"error": describe_error(error)})
        self.count_fields(call)
        self.record(f"{name} {label}".strip(), {"responses": list(map(view, responses))})
        return responses[-1] if responses else None

    def call(self, name, label="", count=None, view=describe, /, **fields):
        response = self.finish(name, label, call := self.start(name, **fields), count, view)
        if call is not None:
            call.cancel()
        return response

    def use_client(self, label, operation):
        try:
            self.record(f"client {label}", {"result": describe(operation(self.client))})
        except (GossipError, TypeError, ValueError) as error:
            self.record(f"client {label}", {"error": describe_error(error)})

    def run(self, command):
        result = CliRunner().invoke(root, command.split(), env={"GOSSIP_ADDRESS": self.node.client_address})
        output = describe(json.loads(result.stdout)) if result.stdout and command.endswith("json") else result.stdout
        self.record(f"gossip-grpc {command}", {"exit code": result.exit_code, "output": output})

    def fetch(self, path, body=None):
        data, headers = body and json.dumps(body).encode(), {"content-type": "application/json"}
        request = urllib.request.Request(f"http://{self.node.http_address}{path}", data, headers)
        try:
            response = urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=TIMEOUT)
        except urllib.error.HTTPError as error:
            response = error
        with response:
            return response.status, response.read().decode()

    def measure(self, label, operation):
        """Record the node's CPU time for one call. The median leaves out the node's background work."""
        samples = []
        for _ in range(WORK_SAMPLES):
            before = self.node.read_cpu_time()
            operation()
            samples.append(self.node.read_cpu_time() - before)
        self.record(f"work of {label}", {"CPU seconds": statistics.median(samples)})
