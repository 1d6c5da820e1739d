"""The application that runs in every deployment, as one process on each machine.

It runs with the client library of the release under test, so it may use only the public API that the oldest compared
release has, and no helper of the tests. It judges nothing: it reports each call, and what was wrong with its result.

| file | purpose |
| --- | --- |
| `__main__.py` | starts the parts, and obeys the commands on stdin |
| `recorder.py` | the machine's settings, and the samples on stdout |
| `data.py` | values, batches, events, counters, sessions, mirrors, and the different kinds of client |
| `services.py` | instances and their deploy, lookups, watches, DNS and channels |
| `operations.py` | queries, pings, `/readyz`, and a job that embeds a node |
| `programs.py` | the child processes: `gossip-grpc template`, and the Go program in `go/` |
"""
