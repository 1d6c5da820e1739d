"""One cluster's part in a sequence: it performs the steps, and reads everything that they can change."""

import json
import re
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

from tests.consul.agents import AGENTS, Cluster, Request, Response, wait_until
from tests.consul.sequences.steps import (
    BRIEF_CHECK,
    EXTERNAL_NODES,
    NAMES,
    PROBES,
    Call,
    ExpireCheck,
    ExpireSession,
    Restart,
    Step,
)
from tests.consul.sequences.targets import VERDICTS, Targets

type Snapshot = dict[str, dict[str, Response]]
"""The responses to all reads, by member and path."""

KEYS_PATH = "kv/?recurse"
LOCAL_READS = ("agent/services", "agent/checks")
SHARED_READS = (
    *("catalog/services", "catalog/nodes", "health/state/any", "health/node/n1", "health/checks/web"),
    *(f"catalog/node/{node}" for node in (*AGENTS, *EXTERNAL_NODES)),
    *(f"health/service/{name}{query}" for name in NAMES for query in ("", "?passing")),
    *("catalog/service/web", KEYS_PATH, "kv/?keys&separator=/", "session/list"),
)

BRIEF_TTL = 1
EXPIRY_TIMEOUT = 15
UNKNOWN_SESSION = "00000000-0000-4000-8000-000000000000"

_PLACEHOLDER = re.compile(r'(?:(?<="Index": )")?<index of (\S+), (\d) steps ago>"?|<(session \d|http|tcp)>')


class Side:
    """A cluster during one sequence.

    Attributes:
        history: the settled reads before the first step, and after each one.
    """

    def __init__(self, cluster: Cluster, targets: Targets) -> None:
        self.history: list[Snapshot] = []
        self._cluster = cluster
        self._targets = targets
        self._names = dict(targets.addresses)
        self._labels: dict[str, str] = {}

    def clear(self) -> None:
        """Remove what earlier sequences have left, which is much faster than starting a new cluster."""
        call, first = self._cluster.call, AGENTS[0]
        for agent in AGENTS:
            for kind in ("service", "check"):
                for name in _read_body(call(agent, "GET", f"agent/{kind}s")):
                    call(agent, "PUT", f"agent/{kind}/deregister/{name}")
        for node in EXTERNAL_NODES:
            call(first, "PUT", "catalog/deregister", {"Node": node})
        for session in _read_body(call(first, "GET", "session/list")):
            call(first, "PUT", f"session/destroy/{session['ID']}")
        call(first, "DELETE", KEYS_PATH)

    def perform(self, step: Step) -> Response:
        """Return the outcome of a step. A target is switched by the caller, because both sides share it."""
        match step:
            case Call():
                return self._call(step)
            case Restart():
                self._repeat_heartbeats(step.agent)
                self._cluster.restart(step.agent, step.stop)
            case ExpireCheck():
                return self._expire_check(step)
            case ExpireSession():
                return self._expire_session(step)
        return Response(200, "")

    def read_all(self) -> Snapshot:
        snapshot = {}
        for member in self._cluster.addresses:
            paths = (*LOCAL_READS, *SHARED_READS) if member in AGENTS else SHARED_READS
            responses = self._cluster.send(member, [Request("GET", path) for path in paths])
            snapshot[member] = dict(zip(paths, map(self._label_sessions, responses), strict=True))
        return snapshot

    def read_settled_consul(self) -> Snapshot:
        """Read real Consul once its probes and timers have had their effect, and its catalog agrees with its agents."""
        wait_until(lambda: all(map(self._has_settled, AGENTS)), f"Consul in {self._cluster.folder} to settle")
        return self.read_all()

    def _has_settled(self, agent: str) -> bool:
        paths = (*LOCAL_READS, f"catalog/node/{agent}", f"health/node/{agent}")
        responses = self._cluster.send(agent, [Request("GET", path) for path in paths])
        if any(response.status != 200 for response in responses):
            return False
        services, checks, node, health = (response.body for response in responses)
        verdicts = {name: VERDICTS[target][self._targets.states[target]] for name, target in PROBES.items()}
        listed_checks = {check["CheckID"]: check for check in health if check["CheckID"] != "serfHealth"}
        listed_services = {name: service for name, service in node["Services"].items() if name != "consul"}
        service_fields = ("Service", "Tags", "Address", "Port", "Meta", "Weights")
        check_fields = ("Name", "Status", "Notes", "ServiceID")
        return (
            bool(node["Node"]["Meta"])  # which the agent's first sync adds
            and all(check["Status"] == verdicts.get(name, check["Status"]) for name, check in checks.items())
            and (BRIEF_CHECK not in checks or checks[BRIEF_CHECK]["Output"].startswith("TTL expired"))
            and _project(services, service_fields) == _project(listed_services, service_fields)
            and _project(checks, check_fields) == _project(listed_checks, check_fields)
        )

    def _repeat_heartbeats(self, agent: str) -> None:
        """Consul forgets a TTL check's initial state in a restart. A node keeps it, as docs/consul.md says."""
        for name, check in self._cluster.call(agent, "GET", "agent/checks").body.items():
            if check["Type"] == "ttl" and name != BRIEF_CHECK:
                update = {field: check[field] for field in ("Status", "Output")}
                self._cluster.call(agent, "PUT", f"agent/check/update/{name}", update)

    def _call(self, step: Call) -> Response:
        texts = step.path, "" if step.body is None else json.dumps(step.body)
        request = Request(step.method, *(_PLACEHOLDER.sub(self._fill, text) for text in texts))
        [response] = self._cluster.send(step.agent, [request])
        if step.path == "session/create" and response.status == 200:
            self._names[step.body["Name"]] = response.body["ID"]
            self._labels[response.body["ID"]] = f"the session of step {len(self.history)}"
        return self._label_sessions(response)

    def _fill(self, placeholder: re.Match[str]) -> str:
        key, age, name = placeholder.groups()
        if name:
            return self._names.get(name, UNKNOWN_SESSION)
        entries = _read_body(self.history[max(len(self.history) - 1 - int(age), 0)][AGENTS[0]][KEYS_PATH])
        return str(next((entry["ModifyIndex"] for entry in entries if entry["Key"] == key), 0))

    def _label_sessions(self, response: Response) -> Response:
        if not self._labels:
            return response
        text = re.sub("|".join(self._labels), lambda found: self._labels[found[0]], json.dumps(response.body))
        return response._replace(body=json.loads(text))

    def _expire_check(self, step: ExpireCheck) -> Response:
        definition = {"Name": BRIEF_CHECK, "ServiceID": step.service_id, "TTL": f"{BRIEF_TTL}s"}
        register = Call(step.agent, "PUT", "agent/check/register", definition)
        heartbeat = Call(step.agent, "PUT", f"agent/check/pass/{BRIEF_CHECK}")
        if (registered := self._call(register)).status != 200:
            return registered
        for _ in range(10):  # a busy machine can miss the TTL
            passed = time.monotonic()
            self._call(heartbeat)
            time.sleep(BRIEF_TTL / 2)
            renewed = time.monotonic()
            self._call(register if step.renews_by_registering else heartbeat)
            if time.monotonic() - passed < BRIEF_TTL:
                break

        def has_expired() -> bool:
            checks = _read_body(self._cluster.call(step.agent, "GET", "agent/checks"))
            return BRIEF_CHECK in checks and checks[BRIEF_CHECK]["Status"] == "critical"

        return Response(200, _describe_expiry(has_expired, renewed + BRIEF_TTL))

    def _expire_session(self, step: ExpireSession) -> Response:
        call, started = self._cluster.call, time.monotonic()
        definition = {"TTL": f"{BRIEF_TTL}s", "LockDelay": "0s", "Behavior": step.behavior}
        if (created := call(step.agent, "PUT", "session/create", definition)).status != 200:
            return created
        acquired = call(step.agent, "PUT", f"kv/{step.key}?acquire={created.body['ID']}")
        info = f"session/info/{created.body['ID']}"
        # Consul keeps a session for twice its TTL.
        expiry = _describe_expiry(lambda: call(step.agent, "GET", info).body == [], started + 2 * BRIEF_TTL)
        return Response(acquired.status, [acquired.body, expiry])


def _describe_expiry(has_expired: Callable[[], bool], due: float) -> str:
    with suppress(TimeoutError):
        wait_until(has_expired, "an expiry", EXPIRY_TIMEOUT)
        return "expired early" if time.monotonic() < due - 0.1 else "expired"
    return "never expired"


def _read_body(response: Response) -> Any:
    return response.body if response.status == 200 else ()


def _project(documents: Mapping[str, Any], fields: tuple[str, ...]) -> dict[str, list[Any]]:
    return {name: [document[field] or None for field in fields] for name, document in documents.items()}
