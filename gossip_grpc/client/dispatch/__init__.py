"""The loops that execute a client's calls and streams, one attempt after another.

The loops decide nothing. `transport/failover.py` chooses the address of each attempt, `transport/pool.py` supplies its
connection, and `streaming/streams.py` says where a stream resumes.
"""
