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
| `routes`, `dispatch` | serve a lone read, and pass each other call to a batch or to its handler |

The engines treat a misbehaving client differently:

- If a metadata value starts or ends with a space, the `:authority` is empty or a path, or a call has a `connection`
  header, grpcio accepts it. This engine resets the call, because HTTP/2 forbids that.
- If a call has over 64 KiB of metadata, or over 1,024 headers, grpcio rejects the call. This engine closes the
  connection.
- If a connection keeps cancelling over 10,000 calls a second, grpcio allows it. This engine closes the connection.
- If a client ignores the limit of 1,000 calls on a connection, grpcio resets the call. This engine closes the
  connection.
- If a request ends inside a message, grpcio treats the message as absent: a read runs with an empty request, a write
  with fields is rejected, and an upload ends there. This engine returns `INTERNAL`.
"""
