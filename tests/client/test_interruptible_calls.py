"""Tracking a channel's calls must not change what an application can do with its client."""

import grpc

from gossip_grpc import Client, testing
from gossip_grpc.client.transport.interruptible import InterruptibleChannel


def test_an_interceptor_may_return_a_generator_for_a_stream():
    class Echo(grpc.StreamStreamClientInterceptor):
        def intercept_stream_stream(self, _continuation, _details, requests):
            yield from requests

    with grpc.intercept_channel(grpc.insecure_channel("127.0.0.1:1"), Echo()) as channel:
        assert list(InterruptibleChannel(channel).stream_stream("/a.B/C")(iter([b"x"]))) == [b"x"]


def test_after_a_registration_an_interceptor_still_sees_a_success_as_no_error():
    outcomes = []

    class Record(grpc.UnaryUnaryClientInterceptor):
        def intercept_unary_unary(self, continuation, details, request):
            outcome = continuation(details, request)
            if details.method.endswith("/Put"):
                outcomes.append(isinstance(outcome, grpc.RpcError))
            return outcome

    with (
        testing.cluster(1) as [node],
        grpc.intercept_channel(grpc.insecure_channel(node.client_address), Record()) as channel,
        Client(channel=channel) as client,
        client.register("shop", 8000, address="127.0.0.1"),
    ):
        client.kv.put("key", "value")
    assert outcomes == [False]
