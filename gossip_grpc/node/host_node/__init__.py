"""The program that runs the node of a host table. A worker starts it as a child process; see `limiter/host/`.

`__main__.py` talks to that worker, and `node.py` starts and stops the node. `replication.py` connects the table to the
cluster, and `catch_up.py` fetches the hits of other hosts at the start. Nothing here is public.
"""

__all__: list[str] = []
