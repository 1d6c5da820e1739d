"""A client may send the path of the node's Unix socket as its authority, as grpc-java does."""

import tempfile

import grpc
import hpack
import pytest

from gossip_grpc import Node
from gossip_grpc.node.server.transport.http2.authority import AuthorityRepair
from tests.node.server.http2.frames import END_HEADERS, HEADERS, MAGIC, data, frame
from tests.support.nodes import config
from tests.support.processes import DEADLINE


def build_input(authority, *, huffman=False):
    """The second call makes the table forget the authority, so the third one has it as a literal again."""
    encoder, sent = hpack.Encoder(), MAGIC
    for stream, padding in (1, ""), (3, "x" * 4_000), (5, ""):
        fields = [(":method", "POST"), (":path", "/a/b"), (":authority", authority), ("path", f"/{padding}")]
        sent += frame(HEADERS, END_HEADERS, stream, encoder.encode(fields, huffman=huffman)) + data(stream, b"/\x01/")
    return sent


@pytest.mark.parametrize("step", [1, 7, 100, 100_000])
def test_only_the_authority_changes_however_the_input_is_split(step):
    path = "/run/" + "long " * 40
    sent, repair = build_input(path), AuthorityRepair()
    parsed = b"".join(repair.filter(sent[start : start + step]) for start in range(0, len(sent), step))
    assert parsed == build_input(path.replace("/", "_").replace(" ", "_"))


@pytest.mark.parametrize(
    "sent", [build_input("localhost"), build_input("/run/node.sock", huffman=True)], ids=["valid", "coded"]
)
def test_other_clients_are_not_filtered_after_their_first_call(sent):
    repair = AuthorityRepair()
    assert (repair.filter(sent), repair.is_needed) == (sent, False)


@pytest.mark.real
@pytest.mark.usefixtures("engine")
async def test_calls_with_a_path_as_their_authority_succeed_at_a_unix_socket():
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:  # a short path
        options = [("grpc.default_authority", path := f"{folder}/node.sock")]
        async with Node(config(client_listen=f"unix:{path}")), grpc.aio.insecure_channel(f"unix:{path}", options) as to:
            for _ in range(3):
                assert await to.unary_unary("/gossip.v1.ClusterService/GetStatus")(b"", timeout=DEADLINE)
