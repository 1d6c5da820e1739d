"""Names the voters, members and sites that are down, in the same words after a clean stop and after a crash."""

from collections.abc import Iterator

from gossip_grpc.core.conditions.decider import join_names
from gossip_grpc.core.crdt.members import member_of
from gossip_grpc.core.engine import Engine
from gossip_grpc.core.messages import Stage


def list_down_voters(engine: Engine) -> list[str]:
    """Return the voters of this node's site that are dead, stopped or reaped."""
    rules = engine.conditions.rules
    names = rules.voters.list_names() if engine.stage is Stage.READY else ()
    return sorted(name for name in names if rules.is_gone(name) and rules.keeps_vote(name))


def describe_down_voters(engine: Engine) -> str:
    """Return a phrase such as "2 of 3 voters are down: b, c"; empty if none is down."""
    if not (down := list_down_voters(engine)):
        return ""
    count = len(engine.conditions.rules.voters.list_names())
    return f"{len(down)} of {count} voters {'is' if len(down) == 1 else 'are'} down: {join_names(down)}"


def list_voter_problems(engine: Engine) -> Iterator[str]:
    """Yield a sentence about the voters that are down, with what does not work meanwhile."""
    if not (down := describe_down_voters(engine)):
        return
    if engine.conditions.rules.list_missing_voters():
        yield (
            f"{down}. Conditional writes, locks, linearizable reads and Consul's keys fail until most voters run "
            "again. Other reads and writes still work. Start the voters. Only if they will never return, run "
            "`gossip-grpc members forget --absent`."
        )
    else:
        yield f"{down}. The other voters are a majority, so conditional writes and locks still work."


def list_stop_problems(engine: Engine) -> Iterator[str]:
    """Yield a sentence about the stopped members, unless they are workers, or are reported as voters or sites."""
    membership, members = engine.view.membership, engine.store.members()
    reported = {*list_down_voters(engine), *membership.list_stopped_elsewhere()}
    stopped = sorted(name for name in membership.stopped - reported if not member_of(members[name]).is_non_voter)
    if len(stopped) > 1:  # a single one is obvious from the member list
        yield (
            f"{len(stopped)} members are stopped: {join_names(stopped)}. Start them, or remove each that will never "
            "return with `gossip-grpc members forget NAME`."
        )


def list_offline_zones(engine: Engine) -> list[str]:
    """Return the other sites that no bridge reaches, including those whose members are all stopped."""
    sites = engine.view.sites.describe_sites()
    stopped = set(engine.view.membership.list_stopped_elsewhere().values()) - {site.zone for site in sites}
    return sorted(stopped | {site.zone for site in sites if not site.is_reached})
