"""The `nghttp2` engine: a gRPC transport for the client port, on libnghttp2 and in the node's own event loop.

grpc.aio delivers one call at a time, through a thread. Here one iteration of the loop sees all calls that have arrived,
so they can share a task, a turn in the fair queue and a commit. The handlers are those of grpc.aio, and grpc.aio's
behaviour is the specification. From the socket upwards:

| module | job |
| --- | --- |
| `listener` | binds, accepts and stops |
| `connection` | one socket: TLS, backpressure, and a time limit for each read |
| `session` | HTTP/2, through the binding `ngh2`, which no other module imports |
| `lifetime` | when a connection is pinged, drained or closed |
| `headers`, `stream` | gRPC: metadata, deadlines, messages and statuses |
| `routes`, `dispatch` | pass each call to a batch or to its handler |
"""
