"""Formulae from the literature for abstract epidemics. The simulator draws them beside its results.

Symbols: n nodes; p = 1 - loss, the share of messages that arrive; F partners of each node in a round (fan-out); u the
share of nodes that do not know yet; s the share that never learns (residue); m messages for each node (traffic).

| source | formulae |
| --- | --- |
| Demers et al., Epidemic Algorithms for Replicated Database Maintenance, PODC 1987 (rev. 1989) | residues, u -> u^2 |
| Pittel, On Spreading a Rumor, SIAM J. Appl. Math. 47 (1987) | push: log2 n + ln n |
| Karp, Schindelhauer, Shenker, Voecking, Randomized Rumor Spreading, FOCS 2000 | push-pull: log3 n + O(log log n) |
| Doerr, Kostrygin, Randomized Rumor Spreading Revisited, ICALP 2017 | lossy pull and push-pull |
"""

import math

from gossip_grpc.core.replica.digests import Strategy


def expected_rounds(strategy: Strategy, nodes: int, loss: float = 0.0, fanout: int = 1) -> float:
    """Rounds until all nodes know: the greater of the lossless and the lossy formula.

    With little loss the end takes the time of the lossless formula, with much loss that of the lossy one. Neither fits
    both cases.
    """
    without = rounds_lossless(strategy, nodes, fanout)
    return without if loss == 0 else max(without, rounds_lossy(strategy, nodes, loss, fanout))


def rounds_lossless(strategy: Strategy, nodes: int, fanout: int = 1) -> float:
    """Rounds without loss: the growth until almost all nodes know, and then the end-game.

    | strategy | growth | end-game |
    | --- | --- | --- |
    | push | log2 n | ln n: all messages miss a node with probability 1/e |
    | pull | log2 n | log2 ln n: u -> u^2 |
    | push-pull | log3 n | log2 ln n |

    F partners are F such steps in a round. So the bases are 1 + F and 1 + 2F, and the end goes by e^-F and u^(1+F). For
    F = 1 these are the formulae of the sources. For more partners we use the same argument, which is not their result.
    """
    grow = 1 + fanout * (2 if strategy is Strategy.PUSH_PULL else 1)
    end = math.log(nodes) / fanout if strategy is Strategy.PUSH else math.log(math.log(nodes), 1 + fanout)
    return math.log(nodes, grow) + end


def rounds_lossy(strategy: Strategy, nodes: int, loss: float, fanout: int = 1) -> float:
    """Rounds if each message is lost with probability `loss` > 0: growth by Fp, and an end that depends on luck.

    | strategy | growth | end-game |
    | --- | --- | --- |
    | push | ln n / ln(1+p) | ln n / p |
    | pull | ln n / ln(1+p) | ln n / -ln(1-p): a node asks one that knows, and the answer is lost |
    | push-pull | ln n / ln(1+2p) | ln n / (p - ln(1-p)): both fail |
    """
    arrives = 1 - loss
    grow = 1 + fanout * arrives * (2 if strategy is Strategy.PUSH_PULL else 1)
    end = (
        fanout
        * {
            Strategy.PUSH: arrives,
            Strategy.PULL: -math.log(loss),
            Strategy.PUSH_PULL: arrives - math.log(loss),
        }[strategy]
    )
    return math.log(nodes) / math.log(grow) + math.log(nodes) / end


def hypercube_rounds(strategy: Strategy, nodes: int) -> int:
    """Rounds of deterministic doubling, if nothing is lost and all nodes begin at the same step.

    With push and pull, 2^r consecutive nodes know after r rounds, so it takes ceil(log2 n) rounds. With push-pull as
    many know on both sides of the first, 2^(r+1) - 1, so it takes floor(log2 n).
    """
    return nodes.bit_length() - 1 if strategy is Strategy.PUSH_PULL else (nodes - 1).bit_length()


def informed_shares(strategy: Strategy, nodes: int, loss: float = 0.0, fanout: int = 1) -> list[float]:
    """The expected share of informed nodes after each round, from round 0, until less than half a node is left.

    This is the mean-field recursion: each round follows from the expected result of the previous one (Demers et al.,
    1.3, for F = 1 without loss). It ignores the randomness of the first rounds, which shifts a whole run earlier or
    later.
    """
    arrives = 1 - loss
    share = 1 / nodes
    shares = [share]
    while (1 - share) * nodes >= 0.5:  # half a node
        others = share * nodes / (nodes - 1)
        missed = 1.0
        if strategy.sends:
            missed *= (1 - arrives * fanout / (nodes - 1)) ** (share * nodes)
        if strategy.fetches:
            missed *= (1 - arrives * min(others, 1.0)) ** fanout
        share = 1 - (1 - share) * missed
        shares.append(share)
    return shares


def residue_of_traffic(traffic: float) -> float:
    """The law s = e^-m: the residue of push, however nodes decide when to stop (Demers et al., 1.4).

    Each message goes to a uniformly chosen node, so nm of them miss a given one with probability (1 - 1/n)^nm.
    """
    return math.exp(-traffic)


def residue_feedback_coin(k: int) -> float:
    """The law s = e^-(k+1)(1-s): push, stopping with probability 1/k after a useless contact (Demers et al., 1.4)."""
    return _solve_residue(k + 1)


def residue_blind(k: int) -> float:
    """The law s = e^-k(1-s): push with k messages of each node that knows, on average or exactly. It is s = e^-m.

    Here m = k(1-s). With exactly k messages it is infect-and-die with fan-out k. That law is older than gossip: the
    final size of an epidemic (Kermack, McKendrick 1927).
    """
    return _solve_residue(k)


def _solve_residue(contacts: int) -> float:
    """The root of s = e^-c(1-s) below 1, or 1 if there is none, since a node infects at most one other on average.

    The iteration from 0 rises to the smallest root, with the factor cs < 1 in each step.
    """
    if contacts <= 1:
        return 1.0
    residue, before = math.exp(-contacts), 0.0
    while residue - before > 1e-15:
        residue, before = math.exp(-contacts * (1 - residue)), residue
    return residue
