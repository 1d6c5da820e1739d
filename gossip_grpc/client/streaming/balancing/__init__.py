"""The balancing behind `client.channel`, which is written here because Python has no API for gRPC's balancers.

Each instance has its own gRPC channel, a *subchannel*, so TLS verifies each address and a change of the list leaves
the other connections alone. A call is a series of *attempts*, each an ordinary gRPC call on one subchannel:

1. A call waits here, and not inside a subchannel, until some instance is connected. So it is never tied to an address.
2. If that connection ends before the attempt is sent, the call starts over.
3. If the attempt fails after it was sent, the application's retry policy decides whether the call starts over.

A policy that only gRPC implements, such as `weighted_round_robin`, must see all instances. They then share one
subchannel, a *pool*, in which gRPC picks the instance and applies the retry policy.

`attempts.py` makes these decisions for all call forms. `blocking_calls.py` and `async_calls.py` only wait, and present
the attempts to the application as one call.
"""
