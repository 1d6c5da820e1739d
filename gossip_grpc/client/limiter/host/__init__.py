"""The host table: rate limits without a daemon, in one SQLite table that the processes of a host share.

A hit is one transaction, so a limit is exact on a host. A node exchanges the totals with other hosts.

- `backend.py` decides on hits.
- `table.py` has the schema and the queries, `database.py` the files and their faults, and `directory.py` their place.
- `holder.py` elects the worker that starts the node, with `node_process.py`. `host_node/` is that program.
- `other_hosts.py` tells whether a first call has any host to wait for.

Workers of different releases share a table during an upgrade, so its schema, path and locks must stay as they are.
"""
