"""The application's side of rate limiting: one front end over three backends.

- `limiter.py` has the public class `Limiter`, which validates arguments.
- `engine.py` passes each call to a backend, and applies the outage policy if the backend fails.
- `backend.py` says what a backend must do, and `tests/client/limiter/test_contract.py` checks that for all three.
- `node/` has the backends for a daemon and for an embedded node, and `host/` the backend for the host table.

The front end and `host/` must not import gRPC or protobuf, which workers that use the host table never need.
"""
