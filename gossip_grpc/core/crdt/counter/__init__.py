"""The PN-counter (pn_counter.py), with its windows, rate limits, idempotent increments and deletion."""
