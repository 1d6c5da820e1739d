"""`kv load` reads a typed table like a clean one, or says what it has taken literally."""

import io

import pytest

from gossip_grpc.cli import json_maps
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
        ("|key|value|\n|a  |on   |\n", {"a": "on"}, ""),
        ("| key | value |\n| a | x\\||\n", {"a": "x\\"}, "Markdown"),
        ("|key|value\n0|a|Re: \n", {"a": "Re: "}, "with a space"),
        ("Key ,Value\na,Re: \n", {"a": "Re: "}, "with a space"),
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


@pytest.mark.parametrize("text", [b"key,value\na,on\nb\n", b' [{"key": "a", "value": "on"}, 1\n'])
async def test_the_first_rows_of_a_pipe_wait_for_no_further_input(node, text):
    rest = io.BytesIO(text)

    class OpenPipe(io.RawIOBase):
        def readable(self):
            return True

        def readinto(self, buffer):
            assert rest.tell() < len(text), "this read would block"
            return rest.readinto(buffer)

    done = await command(node, "load", "-", given=io.BufferedReader(OpenPipe()))
    assert (done.exit_code, await read_all(node)) == (2, {"a": "on"})


async def test_a_map_limits_its_lines_and_entries_but_not_their_number(node, monkeypatch):
    monkeypatch.setattr(json_maps, "MAX_ENTRY_BYTES", 1 << 20)
    large = "{" + ",\n".join(f'"{number}": [\n"{"x" * 100_000}"]' for number in range(15)) + "}"
    for text, code in (large.replace("\n", ""), 2), (f'{{"all": {large}}}', 2), (large, 0):
        done = await command(node, "load", "-", "--map", given=text.encode())
        assert (done.exit_code, "1 MiB" in done.stderr, len(await read_all(node))) == (
            code,
            bool(code),
            15 * (not code),
        )


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ('{"a": 1}\n{"b": 2}\n', "line 2: invalid JSON: extra data at column 1"),
        ('{"a": 1,\n}\n', "line 2: invalid JSON: expecting property name"),
        ('{"a": 1,\n"b": [1, 2,\n3 4,\n5]}\n', "line 3: invalid JSON: expecting ',' delimiter at column 3"),
        ('{"a": 1,\n"b": 2\n', "line 2: invalid JSON: expecting ','"),
    ],
)
async def test_an_invalid_map_names_its_line_and_writes_nothing(node, text, error):
    done = await command(node, "load", "-", "--map", given=text.encode())
    assert (done.exit_code, error in done.stderr, await read_all(node)) == (2, True, {}), done.stderr
