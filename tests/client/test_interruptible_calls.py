"""Tracking a channel's calls must not change what an application can do with its client."""

import grpc

from gossip_grpc.client.transport.interruptible import InterruptibleChannel


def test_an_interceptor_may_return_a_generator_for_a_stream():
    class Echo(grpc.StreamStreamClientInterceptor):
        def intercept_stream_stream(self, _continuation, _details, requests):
            yield from requests

    with grpc.intercept_channel(grpc.insecure_channel("127.0.0.1:1"), Echo()) as channel:
        assert list(InterruptibleChannel(channel).stream_stream("/a.B/C")(iter([b"x"]))) == [b"x"]
