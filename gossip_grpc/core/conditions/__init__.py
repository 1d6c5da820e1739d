"""Conditional writes: one member of each site checks the conditions and writes the changes, in one step.

| module | question |
| --- | --- |
| decider.py | the entry: where does a call go, and what does its client hear? |
| changes.py | do the conditions hold, and which records does the change write? |
| fitness.py | may this node decide now, or should it pass the role on? |
| handover.py | does this node have everything that was decided before its turn? |
| reservation.py | with `strict_conditions`: has a majority granted this node the clock, and confirmed the write? |
| promises.py | with `strict_conditions`: what does this node promise as a voter? |
| site_voters.py | with `strict_conditions`: who votes, and what is a majority? |

members/deciding.py chooses the deciding member.
"""
