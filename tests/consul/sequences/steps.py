"""The steps of a sequence, and how a seed draws them. The pools of names are small, so that the calls collide.

A step does not depend on a response, so any part of a sequence is a sequence too. A step names what differs between
the clusters by a placeholder in angle brackets, which `sides.py` fills in.
"""

import json
import random
import signal
from base64 import b64encode
from collections.abc import Callable
from typing import Any, NamedTuple
from urllib.parse import quote

from tests.consul.agents import AGENTS
from tests.consul.sequences.targets import GUARDED, VERDICTS

LENGTH = 25

NAMES = ("web", "OrderService", "my_app")
SERVICE_IDS = ("a", "b", "probed")
EXTERNAL_NODES = ("hosted-1", "hosted-2")
STATUSES = ("passing", "warning", "critical")
TAGS = ("v1", "Primary", "a=b c")
KEYS = ("lock", "dir/a", "dir/b")
SESSIONS = ("<session 1>", "<session 2>")

PROBES = {"page": "http", "port": "tcp", "service:probed": "http", "service:probed:1": "tcp"}
"""The checks that probe a target; all others have a TTL. An ID keeps its type, or Consul would run both checks."""

BRIEF_CHECK = "brief"
"""The only check whose TTL ends during a sequence."""

FILTERS = {
    "health/service/web": ("v1 in Service.Tags", "Checks.Status != passing", 'Service.Meta.env == "prod"'),
    "catalog/service/my_app": ("ServiceTags is empty or ServicePort == 80", "ServiceMeta.env != prod", "Typo == 1"),
    "health/state/any": ('Status == critical and not ServiceID == ""', "Node contains hosted"),
    "catalog/nodes": ("Meta.rack == r1", "rack not in Meta"),
    "catalog/node/n1": ("Port != 80", "Tags contains Primary"),
    "agent/services": ("Service == web", "Meta is not empty"),
    "agent/checks": ("Status != passing", "maintenance in CheckID"),
}


class Call(NamedTuple):
    agent: str
    method: str
    path: str
    body: Any = None

    def __str__(self) -> str:
        return f"{self.agent}: {self.method} {self.path} {'' if self.body is None else json.dumps(self.body)}".strip()


class Switch(NamedTuple):
    """Change how a target responds to probes."""

    target: str
    state: str


class Restart(NamedTuple):
    agent: str
    stop: signal.Signals


class ExpireCheck(NamedTuple):
    """Register the brief check, pass it, renew it halfway through its TTL, and wait until it expires."""

    agent: str
    service_id: str
    renews_by_registering: bool


class ExpireSession(NamedTuple):
    """Acquire a key with a session that has a short TTL, and wait until the session ends."""

    agent: str
    key: str
    behavior: str


type Step = Call | Switch | Restart | ExpireCheck | ExpireSession


def draw_sequence(seed: int) -> list[Step]:
    drawer = _Drawer(seed)
    return [drawer.draw_step() for _ in range(LENGTH)]


class _Drawer:
    """Remembers roughly what exists, so that most calls name something that does."""

    def __init__(self, seed: int) -> None:
        self._random = random.Random(seed)
        self._pick = self._random.choice
        self._services: list[tuple[str, str]] = []
        self._checks: list[tuple[str, str]] = []
        self._sessions: list[str] = []
        subjects: list[dict[Callable[[], Step], float]] = [
            {self._register: 6, self._update_check: 5, self._deregister: 1, self._maintain: 2, self._read: 3},
            {self._register: 3, self._register_check: 3, self._deregister_check: 1, self._maintain_node: 1},
            {self._register: 2, self._switch: 3, self._expire_check: 1, self._update_check: 2},
            {self._register_external: 6, self._deregister_external: 2, self._read: 3},
            {self._write_key: 6, self._transact: 3, self._use_session: 3, self._expire_session: 0.3},
        ]
        # A sequence that keeps to two subjects reaches deeper states than one that has a little of each.
        self._kinds = [
            (self._restart, 0.7),
            *(one for each in self._random.sample(subjects, 2) for one in each.items()),
        ]

    def draw_step(self) -> Step:
        kinds, weights = zip(*self._kinds, strict=True)
        return self._random.choices(kinds, weights)[0]()

    def _maybe(self, **fields: Any) -> dict[str, Any]:
        return {name: value for name, value in fields.items() if self._random.random() < 0.5}

    def _recall(self, known: list[tuple[str, str]], others: tuple[str, ...]) -> tuple[str, str]:
        if known and self._random.random() < 0.85:
            return self._pick(known[-4:])
        return self._pick(AGENTS), self._pick(others)

    def _put(self, path: str, body: object = None) -> Call:
        return Call(self._pick(AGENTS), "PUT", path, body)

    def _draw_service_fields(self) -> dict[str, Any]:
        return {"Port": self._pick((80, 80, 81, 0))} | self._maybe(
            Address=self._pick(("127.0.0.1", "127.0.0.2", "localhost")),
            Tags=self._random.sample(TAGS, self._pick((1, 2))),
            Meta={"env": self._pick(("prod", "test"))},
            Weights={"Passing": self._pick((1, 7)), "Warning": self._pick((0, 1, 3))},
        )

    def _draw_check(self, agent: str, check_id: str) -> dict[str, Any]:
        self._checks.append((agent, check_id))
        match PROBES.get(check_id):
            case "http":
                kind = self._pick(({"HTTP": "http://<http>/"}, {"HTTP": "http://<http>/guarded", **GUARDED}))
                kind |= {"Interval": "1s"}
            case "tcp":
                kind = {"TCP": "<tcp>", "Interval": "1s"}
            case _:
                kind = {"TTL": "1h"}
        return kind | self._maybe(Status=self._pick(STATUSES), Notes=self._pick(("first", "second")))

    def _register(self) -> Step:
        agent, service_id = self._pick(AGENTS), self._pick((*SERVICE_IDS, ""))
        if self._random.random() < 0.4:
            agent, service_id = self._recall(self._services, SERVICE_IDS)
        name = service_id if service_id in NAMES else self._pick(NAMES)
        body = {"Name": name, **({"ID": service_id} if service_id else {}), **self._draw_service_fields()}
        self._services.append((agent, service_id := service_id or name))
        given = self._random.sample(("", "", "", "beat", "pulse", "page", "port"), self._pick((0, 1, 1, 1, 2, 3)))
        checks = []
        for number, check_id in enumerate(given, 1):
            default = f"service:{service_id}" + (f":{number}" if len(given) > 1 else "")
            checks.append(self._draw_check(agent, check_id or default) | ({"CheckID": check_id} if check_id else {}))
        if checks and self._random.random() < 0.5:
            body["Check"] = checks.pop(0)
        if checks:
            body["Checks"] = checks
        return Call(agent, "PUT", "agent/service/register" + self._pick(("", "", "?replace-existing-checks")), body)

    def _deregister(self) -> Step:
        agent, service_id = self._recall(self._services, SERVICE_IDS)
        return Call(agent, "PUT", f"agent/service/deregister/{service_id}")

    def _register_check(self) -> Step:
        agent, service_id = self._recall(self._services, SERVICE_IDS)
        check_id = self._pick(("beat", "pulse", "page", "port", "service:a"))
        names = self._pick(({"Name": check_id}, {"ID": check_id, "Name": "a check"}))
        body = names | self._draw_check(agent, check_id) | self._maybe(ServiceID=service_id)
        return Call(agent, "PUT", "agent/check/register", body)

    def _deregister_check(self) -> Step:
        agent, check_id = self._recall(self._checks, ("beat", "_node_maintenance"))
        return Call(agent, "PUT", f"agent/check/deregister/{check_id}")

    def _update_check(self) -> Step:
        agent, check_id = self._recall(self._checks, ("beat", "service:a"))
        verb = self._pick(("pass", "pass", "warn", "fail", "update"))
        if verb == "update":
            body = {"Status": self._pick((*STATUSES, "fine"))} | self._maybe(Output="größer <b>")
            return Call(agent, "PUT", f"agent/check/update/{check_id}", body)
        return Call(agent, "PUT", f"agent/check/{verb}/{check_id}{self._pick(('', '?note=slow', '?note=full'))}")

    def _draw_maintenance(self, agent: str, path: str, check_id: str) -> Step:
        self._checks.append((agent, check_id))
        return Call(agent, "PUT", f"{path}?enable={self._pick(('true', 'true&reason=disk', '1&reason=move', 'false'))}")

    def _maintain(self) -> Step:
        agent, name = self._recall(self._services, SERVICE_IDS)
        return self._draw_maintenance(agent, f"agent/service/maintenance/{name}", f"_service_maintenance:{name}")

    def _maintain_node(self) -> Step:
        return self._draw_maintenance(self._pick(AGENTS), "agent/maintenance", "_node_maintenance")

    def _register_external(self) -> Step:
        body: dict[str, Any] = {"Node": self._pick(EXTERNAL_NODES), "Address": self._pick(("127.0.0.3", "localhost"))}
        body |= self._pick(({}, {"SkipNodeUpdate": True}, {"NodeMeta": {"rack": self._pick(("r1", "r2"))}}))
        service_id = self._pick(SERVICE_IDS[:2])
        if self._random.random() < 0.75:
            body["Service"] = {"ID": service_id, "Service": self._pick(NAMES), **self._draw_service_fields()}
        checks = [
            {"CheckID": check_id, "Name": "a check"}
            | self._maybe(Status=self._pick(STATUSES), ServiceID=service_id, Output="seen", Notes="by hand")
            for check_id in self._random.sample(("beat", "pulse"), self._pick((0, 1, 1, 2)))
        ]
        return self._put("catalog/register", body | ({"Check": checks[0]} if len(checks) == 1 else {"Checks": checks}))

    def _deregister_external(self) -> Step:
        parts = self._maybe(ServiceID=self._pick(SERVICE_IDS[:2]), CheckID=self._pick(("beat", "pulse")))
        return self._put("catalog/deregister", {"Node": self._pick(EXTERNAL_NODES), **parts})

    def _read(self) -> Step:
        agent, service_id = self._recall(self._services, SERVICE_IDS)
        filtered, name = self._pick(list(FILTERS)), self._pick(NAMES)
        paths = (
            *[f"{filtered}?filter={quote(self._pick(FILTERS[filtered]))}"] * 6,
            f"health/service/{name.upper()}?tag={quote(self._pick(TAGS).lower())}",
            f"catalog/service/{name}?tag=v1&tag=Primary&consistent",
            f"agent/service/{service_id}",
            f"agent/health/service/id/{service_id}{self._pick(('', '?format=text'))}",
            f"agent/health/service/name/{name}",
            f"health/state/{self._pick(STATUSES)}",
        )
        return Call(agent, "GET", self._pick(paths))

    def _draw_index(self, key: str) -> str:
        return f"<index of {key}, {self._pick((0, 0, 1, 3))} steps ago>"

    def _draw_session(self) -> str:
        return self._pick(self._sessions or SESSIONS)

    def _write_key(self) -> Step:
        key = self._pick(KEYS)
        if self._random.random() < 0.2:
            path = self._pick((key, f"{key}?cas={self._draw_index(key)}", "dir/?recurse"))
            return Call(self._pick(AGENTS), "DELETE", f"kv/{path}")
        options = ["", "?flags=7", "?cas=0", f"?cas={self._draw_index(key)}"]
        if self._sessions:
            options += (f"?{verb}={self._draw_session()}" for verb in ("acquire", "acquire", "acquire", "release"))
        return self._put(f"kv/{key}{self._pick(options)}", self._pick((1, 2, None)))

    def _transact(self) -> Step:
        def draw_operation() -> dict[str, Any]:
            key, value = self._pick(KEYS), {"Value": b64encode(self._pick((b"1", b"2"))).decode()}
            index, session = {"Index": self._draw_index(key)}, {"Session": self._draw_session()}
            verbs = {"set": value, "cas": value | index, "delete-cas": index, "check-index": index}
            verbs |= {"get": {}, "delete": {}, "check-not-exists": {}}
            verbs |= {"get-tree": {"Key": "dir/"}, "delete-tree": {"Key": "dir/"}}
            if self._sessions:
                verbs |= {"lock": value | session, "unlock": value | session, "check-session": session}
            verb = self._pick(["set", "set", *verbs])
            return {"KV": {"Verb": verb, "Key": key, **verbs[verb]}}

        return self._put("txn", [draw_operation() for _ in range(self._pick((1, 2, 3)))])

    def _use_session(self) -> Step:
        if self._sessions and self._random.random() < 0.5:
            return self._put(f"session/{self._pick(('destroy', 'destroy', 'renew'))}/{self._draw_session()}")
        self._sessions.append(name := self._pick(SESSIONS))
        # A lock delay would make the result depend on the time between two steps.
        body = {"Name": name.strip("<>"), "LockDelay": "0s"} | self._maybe(Behavior="delete", TTL="1h")
        return self._put("session/create", body)

    def _switch(self) -> Step:
        target = self._pick(("http", "http", "tcp"))
        return Switch(target, self._pick(list(VERDICTS[target])))

    def _restart(self) -> Step:
        return Restart(self._pick(AGENTS), self._pick((signal.SIGTERM, signal.SIGKILL)))

    def _expire_check(self) -> Step:
        agent, service_id = self._recall(self._services, ("",))
        return ExpireCheck(agent, service_id, renews_by_registering=self._pick((False, True)))

    def _expire_session(self) -> Step:
        return ExpireSession(self._pick(AGENTS), self._pick(KEYS), self._pick(("release", "delete")))
