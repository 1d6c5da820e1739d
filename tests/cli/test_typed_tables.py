"""`kv load` reads a typed table like a clean one, or says what it has taken literally."""

import io

import pytest

from gossip_grpc.cli import bulk
from tests.cli.test_bulk import command
from tests.cli.test_history import read_all


@pytest.mark.parametrize(
    ("text", "stored", "warning"),
    [
        ("key  , value\na    , on  \n", {"a": "on"}, ""),
        ('key  , value\na    , " on "\n', {"a": " on "}, ""),
        ("| key | value |\n| :-- | --: |\n| a   | on |\n", {"a": "on"}, ""),
        ("key|value\n---|---\na|on\n", {"a": "on"}, ""),
        ("# Flags\nkey,value\n# the first\na,on\n# b,off\n", {"a": "on"}, "line 5: rows that begin"),
        ('# Flags\nkey,value\n"# a","x\n# y"\n', {"# a": "x\n# y"}, ""),
        ("key,value\n#general,on\n", {"#general": "on"}, "like a comment"),
        ("key,value\na,on # why\n", {"a": "on # why"}, "like a comment"),
        ("key,value\na ,on\n", {"a ": "on"}, "with a space"),
        ("key,value\na,#fff\nTotal,1\n", {"a": "#fff", "Total": "1"}, "line 3: a key looks like"),
    ],
)
async def test_layout_never_becomes_data_silently(node, text, stored, warning):
    done = await command(node, "load", "-", given=text.encode())
    assert (done.exit_code, await read_all(node), bool(done.stderr)) == (0, stored, bool(warning))
    assert warning in done.stderr


async def test_a_header_may_arrive_in_pieces(node):
    text = io.BytesIO(b"# Flags\nkey,value\na,on\n")

    class SlowPipe(io.RawIOBase):
        def readable(self):
            return True

        def readinto(self, buffer):
            return text.readinto(buffer[:2])

    await command(node, "load", "-", given=io.BufferedReader(SlowPipe()))
    assert await read_all(node) == {"a": "on"}


@pytest.mark.parametrize("end", [b" ", b"\n"])
async def test_a_map_has_one_limit_whatever_its_lines(node, end, monkeypatch):
    monkeypatch.setattr(bulk, "MAX_MAP_BYTES", 18 << 20)
    for megabytes, code in (17, 0), (19, 2):
        done = await command(node, "load", "-", "--map", given=b"{" + (b" " * (1 << 20) + end) * megabytes + b'"a": 1}')
        assert (done.exit_code, "18 MiB" in done.stderr) == (code, bool(code))
