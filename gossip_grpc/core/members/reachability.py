"""Records why calls to members fail, and finds one-way partitions. It knows nothing of member statuses."""

from dataclasses import dataclass

from gossip_grpc.core.model.records import UnreachableReason

ONE_WAY_THRESHOLD = 5
"""Failed outbound calls and received inbound calls, with no response in between, that indicate a one-way partition."""

PROBE_AFTER_REFUSALS = 2
"""Failed connections after which a member whose host refuses them is probed indirectly."""

REPROBE_AFTER_FAILURES = 20
"""Further failures after which that probe is repeated."""

MAX_TRACKED_PEERS = 1_000
"""Maximum number of unreachable members that are tracked. Bounds the memory that forged members can use."""


@dataclass(slots=True)
class UnreachablePeer:
    """A member that does not respond to calls.

    Attributes:
        address: the address that was dialled.
        error: the error message of the last call.
        reason: the transport's classification of that error.
        failures: number of failed calls to the member.
        inbound_calls: how often the member has called after a further failure. A member that was healthy and then
            crashes has many calls and many failures too, but they do not alternate.
        has_new_failure: whether a call has failed since the member last called.
        is_reported: whether the one-way partition has been logged.
    """

    address: str
    error: str = ""
    reason: UnreachableReason = UnreachableReason.NO_ANSWER
    failures: int = 0
    inbound_calls: int = 0
    has_new_failure: bool = False
    is_reported: bool = False

    @property
    def is_one_way(self) -> bool:
        """Whether the member reaches this node, but not the other way round."""
        return min(self.failures, self.inbound_calls) >= ONE_WAY_THRESHOLD


class ReachabilityTracker:
    """Tracks members that do not respond at their advertised address, and finds one-way partitions.

    A member that can call out but cannot be called looks healthy to some nodes and dead to others, and two such members
    would accuse each other. The usual cause is an advertised address that is not routable or that another member also
    uses.

    Attributes:
        unreachable: by node id. It is checked for every inbound message, and is nearly always empty.
    """

    def __init__(self) -> None:
        self.unreachable: dict[str, UnreachablePeer] = {}

    def record_inbound_call(self, name: str) -> None:
        """Record a call from a member."""
        peer = self.unreachable.get(name)
        if peer is not None and peer.has_new_failure:
            peer.has_new_failure = False
            if not peer.inbound_calls:
                peer.failures = 0  # the earlier failures may mean that it was down
            peer.inbound_calls += 1

    def record_failure(
        self, name: str, address: str, error: str, silence: UnreachableReason = UnreachableReason.NO_ANSWER
    ) -> bool:
        """Record a failed call. Returns True once, when the failures first indicate a one-way partition."""
        peer = self.unreachable.get(name)
        if peer is None or peer.address != address:
            if len(self.unreachable) >= MAX_TRACKED_PEERS:
                self.unreachable.clear()
            peer = self.unreachable[name] = UnreachablePeer(address)
        peer.error, peer.reason = error, silence
        peer.failures += 1
        peer.has_new_failure = True
        if peer.is_reported or not peer.is_one_way:
            return False
        peer.is_reported = True
        return True

    def needs_probe(self, name: str, *, is_accused: bool) -> bool:
        """Whether to probe a member indirectly, because calls to it keep failing and it makes none.

        A silent host gets much longer than one that refuses connections, since its monitors nearly always accuse it
        first. They do not if they have already reaped it. It is probed only once, or a partial partition would cause
        endless accusations.
        """
        peer = self.unreachable.get(name)
        if peer is None or peer.inbound_calls or peer.failures % REPROBE_AFTER_FAILURES != PROBE_AFTER_REFUSALS:
            return False
        is_long_silent = peer.failures == PROBE_AFTER_REFUSALS + REPROBE_AFTER_FAILURES
        return peer.reason is UnreachableReason.REFUSED or (is_long_silent and not is_accused)

    def record_response(self, name: str) -> None:
        """Record a response from a member, which clears its failures."""
        self.unreachable.pop(name, None)

    def record_link_loss(self, name: str) -> None:
        """Forget a member's earlier calls, because its process may have exited."""
        if name in self.unreachable and self.unreachable[name].inbound_calls:
            del self.unreachable[name]

    def describe_problem(self, name: str) -> str:
        """Describe a member's one-way partition for an operator. Empty if there is none."""
        peer = self.unreachable.get(name)
        if peer is None or not peer.is_one_way:
            return ""
        return (
            f"it calls this node, but cannot be called at {peer.address}, which it advertises ({peer.error}); set its "
            "--advertise to an address that this node can reach, or check for a firewall or an overloaded host"
        )
