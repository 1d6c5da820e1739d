"""Copies the instances of each system to external machines of the other.

The copy of a machine is named `NAME-copy`, because Consul deletes an external machine with the name of a former agent,
and a node rejects that of a member. A mark in its metadata names the sync that owns it. A marked machine is never
copied, so nothing loops, and only a machine with this sync's mark is ever changed.

An instance's copy has one check, with the worst status of the original's own and its machine's. So one request writes
a copy as a whole, and no copy has a `serfHealth`, which Consul would take for a lost agent's.
"""

from collections.abc import Iterable
from urllib.parse import quote

from gossip_grpc.cli.consul.api import Api, ApiError, Document, OutageError
from gossip_grpc.cli.consul.sync_report import Report
from gossip_grpc.common.parsing import CONTROLS

MARK, SUFFIX = "gossip-grpc-copy", "-copy"

OWN_SERVICE = "gossip-grpc-sync"
"""Has the check of the sync itself."""

_UNCOPIED = frozenset({"consul", OWN_SERVICE})
"""Each system has these on its own."""

_STATUSES = ("passing", "warning", "critical")
_MAX_OUTPUT_LENGTH = 400

type _Copies = dict[tuple[str, str], Document]
"""Bodies of `catalog/register`, by the machine's name in lower case and the instance's ID."""


class ServiceCopies:
    """Keeps no state, so that a new process repairs whatever an earlier one has left."""

    def __init__(self, systems: tuple[Api, Api], name: str, report: Report, *, is_dry_run: bool = False) -> None:
        self.systems = systems
        self._name = name
        self._report = report
        self._is_dry_run = is_dry_run

    def copy_service(self, service: str, problems: list[str]) -> list[list[Document]]:
        """Make the copies of a service equal their originals in both systems. Returns what each had before."""
        found = [read_entries(system, service) for system in self.systems]
        for source, target in ((0, 1), (1, 0)):
            wanted = self._plan_copies(found[source])
            present = _index(self._describe_copy(one) for one in found[target] if self._is_own(one["Node"]))
            for key, copy in wanted.items():
                if present.get(key) != copy:
                    self._put(self.systems[target], copy, problems, is_new=key not in present)
            if stale := [copy for key, copy in present.items() if key not in wanted]:
                self._delete(self.systems[source], self.systems[target], stale, problems)
        return found

    def delete_empty_machines(self, problems: list[str]) -> None:
        """Delete the copies of machines that are gone, once they have no instances."""
        machines = [system.get("catalog/nodes") for system in self.systems]
        for source, target in ((0, 1), (1, 0)):
            wanted = {f"{one['Node']}{SUFFIX}".lower() for one in machines[source]}
            for name in (one["Node"] for one in machines[target] if self._is_own(one)):
                if name.lower() in wanted or (_read_machine(self.systems[target], name) or {}).get("Services"):
                    continue
                if self.systems[source].may_read([("node", name.removesuffix(SUFFIX))]):
                    self._delete_machine(self.systems[target], name)
                else:
                    problems.append(
                        f"{name} stays, because the token of {self.systems[source].name} hides its original"
                    )

    def delete_all(self, target: Api) -> None:
        for machine in target.get("catalog/nodes"):
            if self._is_own(machine):
                self._delete_machine(target, machine["Node"])

    def _put(self, target: Api, copy: Document, problems: list[str], *, is_new: bool) -> None:
        try:
            if is_new and (there := _read_machine(target, copy["Node"])) and not self._is_own(there["Node"]):
                raise ApiError(f"{target.name} has a machine of that name which is no copy of the sync {self._name!r}")
            if not self._is_dry_run:
                target.put("catalog/register", copy)
        except OutageError:
            raise
        except ApiError as error:
            problems.append(f"cannot copy {_name_copy(copy)}: {error}")
        else:
            self._report.add_change(target, "put", "instance", f"{_name_copy(copy)}, {copy['Check']['Status']}")

    def _delete(self, source: Api, target: Api, stale: list[Document], problems: list[str]) -> None:
        """A listing may lack an original only because the token hides it. So test the token, and then read again."""
        visible = []
        for copy in stale:
            machine, service = copy["Node"].removesuffix(SUFFIX), copy["Service"]
            may_read = source.may_read([("service", service["Service"]), ("node", machine)])
            if may_read and not source.hides_instance(machine, service["ID"]):
                visible.append(copy)
            else:
                problems.append(f"{_name_copy(copy)} stays, because the token of {source.name} hides its original")
        wanted = self._plan_copies(read_entries(source, stale[0]["Service"]["Service"]))
        for key, copy in _index(visible).items():
            if key not in wanted:
                if not self._is_dry_run:
                    target.put("catalog/deregister", {"Node": copy["Node"], "ServiceID": copy["Service"]["ID"]})
                self._report.add_change(target, "delete", "instance", _name_copy(copy))

    def _delete_machine(self, target: Api, name: str) -> None:
        if not self._is_dry_run:
            target.put("catalog/deregister", {"Node": name})
        self._report.add_change(target, "delete", "machine", name)

    def _is_own(self, machine: Document) -> bool:
        return bool((machine.get("Meta") or {}).get(MARK) == self._name)

    def _plan_copies(self, entries: list[Document]) -> _Copies:
        """A `Kind` marks a proxy or a gateway of the service mesh."""
        originals = (one for one in entries if MARK not in (one["Node"].get("Meta") or {}))
        return _index(self._plan_copy(one) for one in originals if not one["Service"].get("Kind"))

    def _plan_copy(self, entry: Document) -> Document:
        failed = [one for one in entry["Checks"] or () if one["Status"] != "passing"]
        status = "critical" if any(one["Status"] != "warning" for one in failed) else _STATUSES[bool(failed)]
        causes = sorted(f"{one['Name']}: {one.get('Output') or one.get('Notes') or one['Status']}" for one in failed)
        output = CONTROLS.sub(" ", "; ".join(causes)[:_MAX_OUTPUT_LENGTH])
        machine = entry["Node"] | {
            "Node": entry["Node"]["Node"] + SUFFIX,
            "Meta": (entry["Node"].get("Meta") or {}) | {MARK: self._name},
        }
        return _build_registration(machine, entry["Service"], status, output.strip())

    def _describe_copy(self, entry: Document) -> Document:
        check_id = _name_check(entry["Service"])
        check: Document = next((one for one in entry["Checks"] or () if one["CheckID"] == check_id), {})
        return _build_registration(entry["Node"], entry["Service"], check.get("Status", ""), check.get("Output", ""))


def list_services(catalog: Iterable[str]) -> set[str]:
    """Return the names that are copied. Both systems ignore their case."""
    return {name.lower() for name in catalog} - _UNCOPIED - {""}


def read_entries(system: Api, service: str) -> list[Document]:
    entries = system.get(f"health/service/{quote(service, safe='')}")
    if not isinstance(entries, list):
        raise OutageError(f"{system.name} responds with something other than a list of instances")
    return entries


def _read_machine(system: Api, name: str) -> Document | None:
    found: Document | None = system.get(f"catalog/node/{quote(name, safe='')}")
    return found


def _build_registration(machine: Document, service: Document, status: str, output: str) -> Document:
    """Return the body of `catalog/register`, in a form that both systems store unchanged."""
    return {
        "Node": machine["Node"],
        "Address": _normalize_host(machine["Address"]),
        "TaggedAddresses": machine.get("TaggedAddresses") or {},
        "NodeMeta": machine["Meta"],
        "Service": {
            "ID": service["ID"],
            "Service": service["Service"],
            "Address": _normalize_host(service.get("Address") or ""),
            "Port": service.get("Port", 0),
            "Tags": list(dict.fromkeys(filter(None, service.get("Tags") or ()))),
            "Meta": service.get("Meta") or {},
            "Weights": service.get("Weights") or {"Passing": 1, "Warning": 1},
            "TaggedAddresses": service.get("TaggedAddresses") or {},
        },
        "Check": {
            "CheckID": _name_check(service),
            "ServiceID": service["ID"],
            "Name": "Health of the original",
            "Status": status,
            "Output": output,
        },
    }


def _normalize_host(host: str) -> str:
    return host.lower().removesuffix(".")


def _name_check(service: Document) -> str:
    return f"service:{service['ID']}"


def _name_copy(copy: Document) -> str:
    return f"{copy['Service']['ID']} of {copy['Service']['Service']} on {copy['Node']}"


def _index(copies: Iterable[Document]) -> _Copies:
    return {(copy["Node"].lower(), copy["Service"]["ID"]): copy for copy in copies}
