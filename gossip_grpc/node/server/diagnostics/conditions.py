"""Says why a node rejects conditional writes, and which setting or command helps."""

from collections.abc import Iterator

from gossip_grpc.core.conditions.decider import join_names
from gossip_grpc.core.conditions.fitness import RUN_ALONE_ADVICE
from gossip_grpc.core.conditions.site_keys import describe_overlap
from gossip_grpc.core.engine import Engine
from gossip_grpc.core.messages import Stage
from gossip_grpc.node.server.diagnostics.absent import list_down_voters


def list_condition_problems(engine: Engine, now: float) -> Iterator[str]:
    """Yield a sentence for each current problem."""
    if engine.stage is not Stage.READY or not engine.conditions.rules.view.may_decide:
        return
    if cause := _explain_rejection(engine, now):
        yield f"This node rejects conditional writes, because {cause}."
    if engine.view.lifecycle.member.conditional_prefixes:
        for overlap in list(engine.conditions.keys.overlaps.items())[:1]:
            yield f"Some conditional writes are rejected, because {describe_overlap(*overlap)}."


def list_voter_advice(engine: Engine) -> Iterator[str]:
    """Yield a sentence if the site has no list, or if the list has not taken effect."""
    if engine.stage is not Stage.READY:
        return
    rules, member = engine.conditions.rules, engine.view.lifecycle.member
    if problem := engine.conditions.describe_missing_list():
        yield f"Conditional writes and locks are rejected, because {problem}."
    elif not rules.initial_voters and rules.is_voter():
        names = ",".join(sorted(rules.voters.list_names()))
        yield f"This node votes without a list, so no lost disk is replaced. Add `--initial-voters {names}`."
    elif rules.initial_voters and rules.voters.clock and rules.initial_voters != rules.voters.list_names():
        late = sorted(rules.initial_voters - rules.view.agreeing) or ["most of the present voters"]
        yield f"initial_voters takes effect once these run with the same list: {join_names(late)}."
    elif rules.is_voter() and not (member.conditional_prefixes or member.is_standalone):
        yield "This site decides no keys. Give each of its voters `--conditional-prefixes PREFIX`."


def has_linearizable_conditions(engine: Engine) -> bool:
    """Whether the node's site has voters."""
    return engine.ready and engine.conditions.rules.view.may_decide


def _explain_rejection(engine: Engine, now: float) -> str:
    conditions = engine.conditions
    if not conditions.fitness.has_joined:
        return f"it has never synced with its cluster. Start one of its seeds. {RUN_ALONE_ADVICE}"
    rules = conditions.rules
    if not rules.voters.clock and (remote := sorted(filter(rules.is_remote, rules.initial_voters))):
        return f"initial_voters has members of another site: {join_names(remote)}. List only the nodes of this site"
    if problem := conditions.describe_missing_voters():
        is_reported = set(rules.list_missing_voters()) <= set(list_down_voters(engine))
        return "" if is_reported else problem
    if not rules.voters.clock and (others := sorted(rules.view.running.keys() - rules.view.agreeing)):
        return f"it knows no voters, and initial_voters differs at {join_names(others)}. Give each node the same list"
    if absent := rules.list_unreached():
        return (
            "it reaches no majority of its site's voters. Start them, and wait for any that is restarting. Remove "
            "only those that will never return, with `gossip-grpc members forget NAME`. It does not reach "
            f"{join_names(absent)}"
        )
    if conditions.proposer.lacks_quorum(now):
        awaited = join_names(conditions.proposer.list_awaited_voters())
        return f"it gets no votes from {awaited}. Check their disks and connections with `gossip-grpc status` there"
    return ""
