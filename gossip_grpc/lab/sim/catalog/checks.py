"""Checks the lists of all nodes against what their clients have done with permanent registrations.

| check       | invariant                                                                                  |
| ----------- | ------------------------------------------------------------------------------------------ |
| `ended`     | a registration ends only by a deregistration that has seen it                              |
| `tags`      | an instance that serves has only the tags of registrations that serve                      |
| `failures`  | a registration stays listed while its node is a member, and fails if that stays down       |
| `dead`      | a failed process leaves the lookups, even while its node keeps restarting                  |
| `missing`   | a short restart removes no running instance                                                |
| `tables`    | in the end, all nodes list the rows of the tables, and nothing deregistered is among those |
| `indexes`   | a cached list is what the records give now, and it changes only with its stamp             |
| `rollback`  | release 0.13.0 finds a record for each endpoint of its node's table                        |
"""

from collections.abc import Iterator

from gossip_grpc.core.crdt.members import member_of
from gossip_grpc.core.model.records import CURRENT_LEVEL, Kind
from gossip_grpc.lab.sim.catalog import truth as instance_truth
from gossip_grpc.lab.sim.catalog.truth import Name, Truth
from gossip_grpc.lab.sim.services import FAILOVER_GRACE, SimulatedRegistry, SimulatedServices
from gossip_grpc.lab.sim.world import World
from gossip_grpc.node.discovery import instances, listing
from gossip_grpc.node.discovery.entries import PermanentEntry
from gossip_grpc.node.discovery.folding import Folded, Listed

SHORT_RESTART = 18
"""Seconds that leave a node the time to join and to probe within the grace period."""

_MARGIN = 10
"""Seconds for the detection of a failure, and for gossip."""

_LONGEST_VERDICT = 2 * (instance_truth.HEARTBEAT_TTL + FAILOVER_GRACE) + _MARGIN
"""A heartbeat's TTL, the grace in which a restart trusts it, the new TTL, and the grace of a reader."""

_INDEX_INTERVAL = 4
"""Seconds between two checks that build all lists anew, which is slow."""

type _Listed = dict[Name, Listed]


class CatalogCheck:
    """Call `run` periodically, and `find_violations` once the cluster has converged."""

    def __init__(self, world: World, services: SimulatedServices, truth: Truth) -> None:
        self._world = world
        self._services = services
        self._truth = truth
        self._served: dict[SimulatedRegistry, set[Name]] = {}
        self._lists: dict[tuple[SimulatedRegistry, str], tuple[object, object]] = {}
        self._down_since: dict[tuple[SimulatedRegistry, str], float] = {}
        self._reported: set[str] = set()

    def run(self) -> None:
        """Record what is wrong now as failures of the world."""
        for reader in self._list_readers():
            folded = list(reader.state.catalog.iter_folded())
            listed = _name_registrations(folded)
            for problem in (
                *self._check_table(reader),
                *_check_tags(folded),
                *self._check_failures(reader, listed),
                *self._check_lookups(reader, listed),
                *(self._check_indexes(reader, folded) if int(self._world.now) % _INDEX_INTERVAL == 0 else ()),
            ):
                self._report(reader, problem)

    def check_rollback(self, registry: SimulatedRegistry, own: list[Name]) -> None:
        """Call this when a node has started with release 0.13.0."""
        entries = registry.state.catalog.presence.by_node.get(registry.host.name, {}).values()
        services = {one.instance.service for one in entries if not isinstance(one, PermanentEntry)}
        for name in own:
            one = self._truth.registered[name]
            if one.is_certain and not one.is_ending and name.service not in services:
                self._report(registry, f"rollback: there is no old record of {name.id}")

    def find_violations(self) -> Iterator[str]:
        """Compare the tables with the clients' calls, and the lists with the tables."""
        readers, registered = self._list_readers(), self._truth.registered
        rows = {Name.from_id(one.host.name, name) for one in readers for name in one.state.table.rows}
        for name in sorted(rows):
            if name not in registered or (registered[name].is_ending and registered[name].is_certain):
                yield f"tables: {name.node} has {name.id}, which was deregistered"
        owners = {one.host.name for one in readers}
        for reader in readers:
            listed = _name_registrations(list(reader.state.catalog.iter_folded()))
            if differing := sorted(rows ^ {name for name in listed if name.node in owners}):
                yield f"tables: {reader.host.name} and the table of {differing[0].node} differ in {differing[0].id}"

    def _list_readers(self) -> list[SimulatedRegistry]:
        return [one for one in self._services.registries.values() if one.is_serving and not one.is_last_release]

    def _report(self, reader: SimulatedRegistry, problem: str) -> None:
        if problem not in self._reported:
            self._reported.add(problem)
            self._world.record_failure(f"{problem} at {reader.host.name}")

    def _check_table(self, owner: SimulatedRegistry) -> Iterator[str]:
        for name, one in self._truth.registered.items():
            is_due = name.node == owner.host.name and one.is_certain and not one.is_ending
            if is_due and name.id not in owner.state.table.rows:
                yield f"ended: {name.node} has lost {name.id}"

    def _check_failures(self, reader: SimulatedRegistry, listed: _Listed) -> Iterator[str]:
        store, now = reader.engine.store, self._world.now
        for node, record in store.members().items():
            member, prefix = member_of(record), instances.key_of_own(node, "")
            if node not in store.leases.down:
                self._down_since.pop((reader, node), None)
            since = self._down_since.setdefault((reader, node), now) if node in store.leases.down else now
            for key in store.registers.list_stored(prefix) if member.level >= CURRENT_LEVEL else ():
                name = Name.from_id(node, key.removeprefix(prefix))
                if name not in listed:
                    if not (member.is_final or reader.state.catalog.fences.list_fences(key)):
                        yield f"failures: {name.id} of {node} is stored, but not listed"
                elif now - since > FAILOVER_GRACE + 1 and listed[name].instance.health == instances.HEALTHY:
                    yield f"failures: {name.id} serves, although {node} has been down for longer than its grace"

    def _check_lookups(self, reader: SimulatedRegistry, listed: _Listed) -> Iterator[str]:
        served = {name for name, one in listed.items() if one.instance.health == instances.HEALTHY}
        for name in served:
            failed_at = self._truth.failed_at.get(name.process, self._world.now)
            if self._world.now - failed_at > _LONGEST_VERDICT and self._knows_all(reader, name):
                yield f"dead: {name.id} of {name.node} still serves"
        for name in self._served.get(reader, set()) - served:
            if not self._may_be_missing(name):
                yield f"missing: {name.id} of {name.node} runs, and has left the lookups"
        self._served[reader] = served

    def _knows_all(self, reader: SimulatedRegistry, name: Name) -> bool:
        """Whether a reader has seen the recent outages of a registration's node, and has its last record."""
        since, key = self._world.now - 2 * FAILOVER_GRACE, instances.key_of_own(name.node, name.id)
        last = self._world.hosts[name.node].store.get(Kind.REGISTER, key)
        is_steady = self._truth.disturbed_at < since and not self._truth.list_outages(reader.host.name, since)
        return is_steady and last == reader.engine.store.get(Kind.REGISTER, key)

    def _may_be_missing(self, name: Name) -> bool:
        truth, now = self._truth, self._world.now
        one, since = truth.registered.get(name), now - FAILOVER_GRACE - instance_truth.HEARTBEAT_TTL - _MARGIN
        if one is None or one.is_ending or not one.is_certain or name.process in truth.failed_at:
            return True
        if truth.disturbed_at >= since or len(outages := truth.list_outages(name.node, since)) > 1:
            return True
        if one.replaced_at >= since:  # the deregistration of its predecessor is still under way
            return True
        return any(
            min(outage.end, now) - outage.start > SHORT_RESTART
            or not outage.is_plain
            or (name.is_local and not outage.is_announced)
            for outage in outages
        )

    def _check_indexes(self, reader: SimulatedRegistry, folded: list[Folded]) -> Iterator[str]:
        catalog = reader.state.catalog
        for service in {one.instance.service.lower() for one in folded} | {
            name for one, name in self._lists if one is reader
        }:
            endpoints = sorted({one.endpoint for one in catalog.iter_entries(service)})
            fresh = [
                one
                for endpoint in endpoints
                for one in listing.list_endpoint(reader.engine, catalog, endpoint, catalog.list_entries(endpoint))
            ]
            stamp, cached = catalog.read_stamp(service), _freeze(list(catalog.iter_folded(service)))
            if cached != _freeze(fresh):
                yield f"indexes: the cached list of {service} is out of date"
            before = self._lists.get((reader, service), (stamp, cached))
            if before[0] is stamp and before[1] != cached:
                yield f"indexes: {service} has changed without its stamp"
            self._lists[reader, service] = stamp, cached


def _name_registrations(folded: list[Folded]) -> _Listed:
    return {
        Name.from_id(one.entry.node_id, one.id): one
        for each in folded
        for one in each.registrations
        if isinstance(one.entry, PermanentEntry)
    }


def _check_tags(folded: list[Folded]) -> Iterator[str]:
    for one in folded:
        serving = [each.instance for each in one.registrations if each.instance.health == instances.HEALTHY]
        tags = {tag for each in serving for tag in each.tags}
        if one.instance.health == instances.HEALTHY and not tags.issuperset(one.instance.tags):
            yield f"tags: {one.instance.service} has a tag of a registration that does not serve"


def _freeze(folded: list[Folded]) -> object:
    return {
        one.cursor: (one.instance, [(each.instance, list(each.checks)) for each in one.registrations]) for one in folded
    }
