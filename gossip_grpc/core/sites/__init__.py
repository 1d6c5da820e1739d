"""Replication and probes between sites. members/sites.py defines sites and bridges, and derives their map."""
