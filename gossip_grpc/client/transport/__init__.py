"""Gets a call to a node: connections, pipelining, retries, failover and the circuit breaker.

Start with failover.py, which chooses the node for each attempt.
"""
