"""Which keys a site decides: those of its `conditional_prefixes`, unless another site announces them too.

Sites have separate voters, so that each keeps working offline. Two sites that decided one key would both create it.
"""

from collections.abc import Iterable

from gossip_grpc.core.conditions.site_voters import VoterRules
from gossip_grpc.core.crdt.members import member_of
from gossip_grpc.core.liveness.quorum import Quorum
from gossip_grpc.core.replica.store import Store
from gossip_grpc.errors import LocalError, Reason


class SiteKeys:
    """The keys that one node may decide.

    Attributes:
        prefixes: the node's setting. An empty prefix stands for all keys.
    """

    def __init__(self, store: Store, quorum: Quorum, rules: VoterRules, prefixes: tuple[str, ...]) -> None:
        self.prefixes = prefixes
        self._store = store
        self._quorum = quorum
        self._rules = rules
        self._revision: int | None = None
        self._overlaps: dict[str, str] = {}
        self._claims: tuple[object, dict[str, bool]] = None, {}

    @property
    def overlaps(self) -> dict[str, str]:
        """The prefixes that another site announces too, each with a member of that site."""
        if self._revision != self._quorum.revision:
            self._revision = self._quorum.revision
            # A member that is down or stopped still counts, because its site may only be offline.
            others = {name: member_of(record) for name, record in sorted(self._store.members().items())}
            self._overlaps = {
                max(ours, theirs): name
                for name, member in others.items()
                if member.conditional_prefixes and not member.is_final and self._rules.is_remote(name)
                for theirs in member.conditional_prefixes
                for ours in self.prefixes
                if ours.startswith(theirs) or theirs.startswith(ours)
            }
        return self._overlaps

    def is_decided(self, key: str) -> bool:
        """Whether this site alone decides a key."""
        return key.startswith(self.prefixes) and not key.startswith(tuple(self.overlaps))

    def list_homes(self, permitted: Iterable[str]) -> list[str]:
        """Return the parts of some prefixes that this site alone decides. Only a voter needs the setting."""
        members, overlaps = self._store.members(), tuple(self.overlaps)
        voters = (member_of(members[name]) for name in self._rules.view.asked if name in members)
        own = sorted({prefix for one in voters for prefix in one.conditional_prefixes} or self.prefixes)
        homes = (
            max(one, other) for one in permitted for other in own if one.startswith(other) or other.startswith(one)
        )
        return [home for home in homes if not home.startswith(overlaps)]

    @property
    def claims(self) -> dict[str, bool]:
        """The prefixes that any site announces, each with whether a majority of its announcers is reachable."""
        if self._claims[0] != (key := (self._quorum.revision, is_reached := not self._rules.list_unreached())):
            counts: dict[str, list[bool]] = {}
            for name, record in self._store.members().items():
                member, is_remote = member_of(record), self._rules.is_remote(name)
                for prefix in () if member.is_final or not is_remote else member.conditional_prefixes:
                    counts.setdefault(prefix, []).append(not self._rules.is_gone(name))
            remote = {prefix: 2 * sum(running) > len(running) for prefix, running in counts.items()}
            self._claims = key, remote | dict.fromkeys(self.list_homes([""]), is_reached)
        return self._claims[1]

    def is_claimed(self, name: str) -> bool:
        """Whether any site decides a lock. No member would end the holds of a site that has closed, so none counts.

        Their records stay, because a site whose members were reaped during an outage may return.
        """
        return name.startswith(tuple(self.claims))

    def is_confirmed(self, name: str) -> bool:
        """Whether the voters that would end the holds of a lock are running, as far as this node can tell."""
        return any(is_reached and name.startswith(prefix) for prefix, is_reached in self.claims.items())

    def check_keys(self, keys: Iterable[str]) -> None:
        """Reject the keys of a change unless this site alone decides all of them.

        Raises:
            LocalError: another site decides one of them, or none does.
        """
        overlaps = self.overlaps
        for key in keys:
            if not key.startswith(self.prefixes):
                raise LocalError(
                    f"nothing was changed, because this site does not decide {key!r}. Call the site whose "
                    "conditional_prefixes cover it, or add a prefix to those of exactly one site",
                    reason=Reason.NO_VOTERS,
                )
            for prefix, name in overlaps.items():
                if key.startswith(prefix):
                    problem = describe_overlap(prefix, name)
                    raise LocalError(f"nothing was changed, because {problem}", reason=Reason.NO_VOTERS)


def describe_overlap(prefix: str, member: str) -> str:
    """Say why no site decides a prefix, and what helps."""
    keys = f"the keys under {prefix!r}" if prefix else "all keys"
    return f"both this site and that of {member} claim {keys}. Give each site conditional_prefixes of its own"
