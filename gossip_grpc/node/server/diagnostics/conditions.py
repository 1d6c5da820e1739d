"""Says why a node rejects conditional writes, or why their guarantee is not in force, and which command helps."""

from __future__ import annotations

from collections.abc import Iterator

from gossip_grpc.core.conditions.decider import describe_missing_voters, format_initial_voters, join_names
from gossip_grpc.core.conditions.fitness import RUN_ALONE_ADVICE
from gossip_grpc.core.conditions.site_voters import VoterRules
from gossip_grpc.core.engine import Engine
from gossip_grpc.core.messages import Stage


def list_condition_problems(engine: Engine, now: float) -> Iterator[str]:
    """Yield a sentence for each current problem."""
    rules = engine.conditions.rules
    if engine.stage is Stage.READY and (cause := _explain_rejection(engine, now)):
        yield f"This node rejects conditional writes, because {cause}."
    if 2 * len(unlisted := _list_unlisted_voters(rules)) > len(rules.voters.current):
        yield (
            f"initial_voters is outdated, because it lacks most voters: {join_names(unlisted)}. If the listed nodes "
            f"lose their disks, they overwrite the site's data. Set {_suggest_list(rules)} on each node of the site."
        )
    if lenient := rules.list_lenient_members():
        yield (
            "Conditional writes may be lost in a partition, because only some members of this site have "
            f"strict_conditions. These run without it: {join_names(lenient)}."
        )


def list_voter_advice(engine: Engine) -> Iterator[str]:
    """Yield a sentence for each way in which `initial_voters` differs from a site that has begun."""
    rules = engine.conditions.rules
    if not (engine.conditions.is_strict and engine.stage is Stage.READY and rules.voters.clock):
        return
    if not rules.initial_voters:
        cause = "This node lacks initial_voters" if rules.view.is_declared else "The voters are guessed"
        yield f"{cause}. Add {_suggest_list(rules)} to each node of the site."
        return
    if others := rules.list_members_with_other_list():
        yield f"initial_voters differs at {join_names(others)}. Give each node of the site the same list."
    if 0 < 2 * len(unlisted := _list_unlisted_voters(rules)) <= len(rules.voters.current):
        yield f"initial_voters lacks {join_names(unlisted)}. Set {_suggest_list(rules)} on each node of the site."
    if unknown := sorted(rules.initial_voters.difference(rules.voters.list_names(), rules.view.running)):
        yield f"initial_voters names {join_names(unknown)}, but no such voter runs. Start it, or correct the list."


def _list_unlisted_voters(rules: VoterRules) -> list[str]:
    return [name for name, _ in rules.voters.current if rules.initial_voters and name not in rules.initial_voters]


def _suggest_list(rules: VoterRules) -> str:
    """A site with an even number of candidates leaves one out, which may vote later."""
    return f"`{format_initial_voters({*dict(rules.voters.current), *rules.view.running})}`"


def has_linearizable_conditions(engine: Engine) -> bool:
    """Whether every member of the node's site shows a conditional write only once a majority has chosen it."""
    rules = engine.conditions.rules
    return engine.ready and engine.conditions.is_enforced and not rules.list_lenient_members()


def _explain_rejection(engine: Engine, now: float) -> str:
    conditions = engine.conditions
    if not conditions.fitness.has_joined:
        return f"it has never synced with its cluster. Start one of its seeds. {RUN_ALONE_ADVICE}"
    if not (conditions.is_strict or conditions.is_enforced):
        return ""
    rules = conditions.rules
    if not rules.voters.clock and (remote := sorted(filter(rules.is_remote, rules.initial_voters))):
        return f"initial_voters has members of another site: {join_names(remote)}. List only the nodes of this site"
    if rules.view.is_declared and (missing := rules.list_missing_voters()):
        return describe_missing_voters(missing)
    if rules.view.is_declared and not rules.voters.clock and (others := rules.list_members_with_other_list()):
        return f"it knows no voters, and initial_voters differs at {join_names(others)}. Give each node the same list"
    if absent := rules.list_unreached() or rules.list_missing_voters():
        return (
            "it reaches no majority of its site's voters. Start them, or remove those that will not return with "
            f"`gossip-grpc members forget NAME`. It does not reach {join_names(absent)}"
        )
    if conditions.is_enforced and not conditions.fitness.may_vote:
        return "it knows no voters, and most of its seeds are missing. Start them, or remove them from `--join`"
    if conditions.proposer.lacks_quorum(now):
        awaited = join_names(conditions.proposer.list_awaited_voters())
        return f"it gets no votes from {awaited}. Check their disks and connections with `gossip-grpc status` there"
    return ""
