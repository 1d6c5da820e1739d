"""Heads of HTTP requests: a good one arrives as it was sent, and whatever else comes is refused and harms nobody."""

import asyncio
import socket

from hypothesis import given
from hypothesis import strategies as st

from gossip_grpc.node.web.http import HttpExchange, HttpListener
from tests.support.processes import DEADLINE

TOKEN = st.text("abcXYZ019-_.~!", min_size=1, max_size=9)
VALUE = st.text(st.characters(min_codepoint=33, max_codepoint=255, exclude_characters="\x7f"), max_size=9)
HEADERS = st.lists(st.tuples(TOKEN.map("x-{}".format), VALUE), max_size=4)


async def exchange(raw: bytes) -> tuple[bytes, list[HttpExchange]]:
    """Send something to a listener of its own; returns the answer, and the requests that were taken for such."""
    seen: list[HttpExchange] = []
    bugs: list[Exception] = []

    async def handle(request: HttpExchange) -> None:
        seen.append(request)
        await request.read_body(1 << 20)
        await request.respond(200, b"done")

    bound = socket.create_server(("127.0.0.1", 0))
    listener = HttpListener(bound, handle, bugs.append)
    await listener.start()
    try:
        reader, writer = await asyncio.open_connection(*bound.getsockname())
        writer.write(raw)
        writer.write_eof()
        async with asyncio.timeout(DEADLINE):
            answer = await reader.read()
        writer.close()
    finally:
        await listener.stop()
    assert bugs == []
    return answer, seen


@given(TOKEN, st.lists(TOKEN).map("/".join), st.text("ab?&=/%", max_size=9), st.booleans(), HEADERS)
def test_a_request_arrives_as_it_was_sent(
    method: str, path: str, query: str, through_proxy: bool, headers: list[tuple[str, str]]
) -> None:
    lines = "".join(f"{name}: {value}\r\n" for name, value in headers)
    host = "http://other.example" if through_proxy else ""
    head = f"{method} {host}/{path}?{query} HTTP/1.1\r\nhost: here\r\nconnection: close\r\n{lines}\r\n"
    answer, [seen] = asyncio.run(exchange(head.encode("latin-1")))
    assert answer.startswith(b"HTTP/1.1 200 OK\r\n")
    assert (seen.method, seen.path, seen.query) == (method, f"/{path}", query)
    assert seen.headers["host"] == ("other.example" if through_proxy else "here")
    for name, _ in headers:
        assert seen.headers[name.lower()] == ", ".join(each for other, each in headers if other.lower() == name.lower())


PIECES = (
    *("GET ", "POST ", "/", "*", "http://a", "HTTP/1.1", "HTTP/1.0", "HTTP/9", " ", ":", "\0", "\xff", "\n"),
    *("\r\n", "\r\n\r\n", "host: a\r\n", "content-length: 3\r\n", "content-length: -1\r\n"),
    *("transfer-encoding: chunked\r\n", "3\r\nabc\r\n", "0\r\n\r\n"),
    *("expect: 100-continue\r\n", "connection: upgrade\r\n", "upgrade: h2c\r\n"),
)


@given(st.lists(st.sampled_from(PIECES), max_size=12).map("".join))
def test_arbitrary_bytes_are_rejected_or_ignored(text: str) -> None:
    answer, seen = asyncio.run(exchange(text.encode("latin-1")))
    assert answer == b"" or answer.startswith((b"HTTP/1.1 100 ", b"HTTP/1.1 200 ", b"HTTP/1.1 4", b"HTTP/1.1 501 "))
    assert answer.count(b"HTTP/1.1 200 ") <= len(seen)
