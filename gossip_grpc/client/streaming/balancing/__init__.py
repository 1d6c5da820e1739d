"""The balancing behind `client.channel`, which is written here because Python has no API for gRPC's balancers.

The channel chooses an instance, and gRPC does the rest. Each instance has its own gRPC channel, a *subchannel*, so TLS
verifies each address and a change of the list leaves the other connections alone. Only two rules are added to gRPC's:

1. A call waits here, and not inside a subchannel, until some instance is connected. So it is never tied to an address.
2. If that connection ends before the call is sent, the call starts over. Each start is an *attempt*.

Every status, deadline, cancellation and callback comes from a real gRPC call. While there is no instance to call, that
call is on the *empty subchannel*, which has no address. A future or stream that waits has a *placeholder* call there.

Retries are gRPC's, because only gRPC knows whether a call is committed (gRFC A6). A retry policy, like a balancing
policy such as `weighted_round_robin`, must see all instances. They then share one subchannel, a *pool*.
A pool has a single round-robin position, which concurrent calls would advance between the attempts of a call. So a call
with a retry policy borrows a *lane*: a gRPC channel to the pool's addresses that no other call is using.

gRPC silently drops a request that is written while a retry replays the earlier ones (as of grpcio 1.86). A service
config does not say which methods have request streams, so their calls use the pool's *twin*, which has no retry policy.

`attempts.py` applies the two rules to all call forms. `blocking_calls.py` and `async_calls.py` only wait, and pass the
application's operations to the current attempt. The scope is frozen: further policies belong to xDS.
"""
