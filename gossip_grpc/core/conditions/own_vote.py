"""What a node announces about its own part in conditional writes: its list, its prefixes, and whether it can vote."""

from xxhash import xxh32_hexdigest

from gossip_grpc.core.conditions.promises import list_kept_generations
from gossip_grpc.core.conditions.site_voters import VoterRules
from gossip_grpc.core.node.lifecycle import Lifecycle
from gossip_grpc.core.replica.store import Store
from gossip_grpc.core.settings import EngineSettings


class OwnVote:
    """Keeps the node's member record and its `VoterRules` in step with its settings.

    Attributes:
        listed: the setting `initial_voters`.
    """

    def __init__(self, store: Store, lifecycle: Lifecycle, rules: VoterRules, settings: EngineSettings) -> None:
        self.listed = settings.initial_voters
        self._store = store
        self._lifecycle = lifecycle
        self._rules = rules
        self._prefixes = settings.conditional_prefixes
        self._has_join = settings.has_join
        self._has_given_up_vote = False
        self._apply_settings()
        lifecycle.member = lifecycle.member._replace(earlier_generations=tuple(list_kept_generations(store)))

    def set_list(self, listed: frozenset[str], now: float) -> None:
        """Follow a reload of `initial_voters`."""
        self.listed = listed
        self._announce_settings(now)

    def on_join(self, now: float) -> None:
        """Follow `members join`. A standalone node gets no vote by it, because its next start has no seeds again."""
        self._has_given_up_vote |= self._lifecycle.member.is_standalone
        self._has_join = True
        self._announce_settings(now)

    def _announce_settings(self, now: float) -> None:
        before = self._lifecycle.member
        self._apply_settings()
        if self._lifecycle.member != before and self._lifecycle.stage.ready and not self._lifecycle.stage.leaving:
            self._lifecycle.announce_settings(now)

    def _apply_settings(self) -> None:
        own, promise, lifecycle = self._store.origin.node_id, self._store.promise, self._lifecycle
        is_listed, is_standalone = own in self.listed, not (self.listed or self._has_join)
        # An unlisted voter still hands its vote over. Without its promise, it must not vote as the disk that it was.
        is_former = promise.ceiling > 0 and own in promise.voters.list_names() and not self._has_given_up_vote
        was_listed = own in self._rules.initial_voters and not lifecycle.member.is_standalone
        lifecycle.has_lost_promise |= is_listed and not was_listed and not promise.ceiling
        has_vote = is_listed or is_former or is_standalone
        checksum = xxh32_hexdigest(",".join(sorted(self.listed)).encode()) if self.listed else ""
        prefixes = self._prefixes if is_listed or (is_former and not is_standalone) else ()
        lifecycle.member = lifecycle.member._replace(
            abstains=not has_vote, list_checksum=checksum, is_standalone=is_standalone, conditional_prefixes=prefixes
        )
        lifecycle.joining.set_voters(self.listed, own, self._store.members(), has_join=self._has_join)
        self._rules.set_list(frozenset([own]) if is_standalone else self.listed)
