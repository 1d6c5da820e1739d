"""The same random sequences of calls at real Consul and at three nodes must give the same responses and reads.

`steps.py` draws a sequence from a seed. `sides.py` performs a step at one cluster, and reads everything. `playing.py`
does so at both clusters, waits until they settle, and shortens a sequence that fails. `differences.py` compares, and
`tolerances.py` is the table of what may differ. The tests are in `nodes.py`, and those of this harness in `harness.py`.
"""
