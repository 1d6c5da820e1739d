"""Pipelines unary calls over one stream, as Redis clients pipeline their commands.

A unary RPC costs gRPC several times as much CPU as the node needs for a write. So when a client's calls overlap, it
opens a stream to the node and sends them there. All queued calls go out in one message. Nothing is sent until the node
has responded on the stream, so an old node or a buffering proxy never leaves a call's outcome unknown. Calls wait
briefly for that response, and then fall back to unary RPCs.

A lone call is a unary RPC, because a message on a stream passes through more threads. So is a call that waits for a
lock, which would keep its stream open long after that has been replaced, and so use up its host's quota of streams.

Proxies limit the size and the duration of a request. The client therefore closes a stream before it gets too large, and
the node asks it to close one before it gets too old. A busy stream is replaced immediately, and its successor takes the
calls that did not fit.

The pipelines act as gRPC channels and raise gRPC's errors, so the rest of the client does not know how a call was sent.
"""
