"""The grpcio client of cases.py."""

import contextlib
import queue
import sys
from concurrent.futures import ThreadPoolExecutor

import grpc


def run_case(line):
    method, timeout, encoding, *steps = line.split()
    requests, responses = queue.SimpleQueue(), []
    call = channel.stream_stream(f"/{method}")(
        iter(requests.get, None),
        timeout=int(timeout) / 1000,
        metadata=(("echo", "value"), ("echo-bin", b"\xab" * 4)),
        compression=grpc.Compression.Gzip if encoding == "gzip" else None,
    )
    with contextlib.suppress(grpc.RpcError):
        for step in steps:
            if step == "read":
                responses.append(next(call))
            elif step == "close":
                requests.put(None)
            elif step == "cancel":
                call.cancel()
            else:
                size, text = step.split(":")
                requests.put(text.ljust(int(size)).encode())
        responses.extend(call)
    requests.put(None)
    header, trailer = dict(call.initial_metadata()).get("echo", ""), dict(call.trailing_metadata()).get("echo-bin", b"")
    sizes = ",".join(str(len(response)) for response in responses)
    return f"{call.code().value[0]}|{call.details().encode().hex()}|{header}|{trailer.hex()}|{sizes}\n"


with grpc.insecure_channel(sys.argv[1], [("grpc.enable_http_proxy", 0)]) as channel, ThreadPoolExecutor(200) as pool:
    sys.stdout.writelines(pool.map(run_case, sys.stdin))
