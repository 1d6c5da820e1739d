"""Gets a call to a node: connections, pipelining, retries, failover and the circuit breaker.

Start with pool.py. failover.py chooses the address for each attempt, and node_choice.py moves a client between calls.
"""
