"""When a node counts as partitioned. Clients leave such a node, and the node sends away those that cannot tell."""

PARTITIONED_STATUSES = frozenset({"isolated", "minority", "gave_up"})
"""The sync statuses of a node that is partitioned from its cluster."""

PARTITION_CONFIRMATION = 1.5
"""Seconds for which a node must have been partitioned before clients leave it, so that they do not flap."""
