"""`kv load` reads the format that the extension or an option names, however an editor or a spreadsheet saved it."""

import csv
import io
import json
import tracemalloc
from datetime import UTC, datetime

import pytest

from gossip_grpc.cli import entry_files
from tests.cli.test_bulk import command, load
from tests.cli.test_history import read_all

END = datetime(2031, 3, 14, 9, 30, tzinfo=UTC).timestamp()
VALUES = {"id": "007", "price": " 1,10", "köln": 'a;"b"\r\n\nc', "empty": ""}


def write_csv(header=("key", "value", "expires_at"), date="2031-03-14T09:30:00Z", **dialect):
    text = io.StringIO()
    csv.writer(text, **dialect).writerows([header, *((key, value, date) for key, value in VALUES.items())])
    return text.getvalue()


CSV_FILES = {
    "clean": write_csv(),
    "LF": write_csv(lineterminator="\n"),
    "CR": write_csv(lineterminator="\r"),
    "byte order mark": "\ufeff" + write_csv(),
    "semicolons": "sep=;\r\n" + write_csv(delimiter=";"),
    "tabs": write_csv(delimiter="\t"),
    "quoted values": write_csv(quoting=csv.QUOTE_ALL),
    "title": 'Flags, "production"\r\n\r\nExported;2027-01-05\r\n' + write_csv(delimiter=";"),
    "empty rows": write_csv().replace("Z\r\n", "Z\r\n\r\n,,\r\n  \r\n"),
    "typed header": write_csv(("Key ", "VALUE", "Expires At")),
    "space after the delimiter": write_csv(quoting=csv.QUOTE_ALL).replace('","', '", "'),
    "date with a space": write_csv(date="2031-03-14 09:30:00+00:00"),
    "date in another zone": write_csv(date="2031-03-14T15:00+0530"),
    "compact date": write_csv(date="20310314T093000Z"),
    "Unix time": write_csv(date=f"{END:.0f}"),
}


@pytest.mark.parametrize("text", CSV_FILES.values(), ids=CSV_FILES)
async def test_csv_gives_the_same_entries_however_it_was_saved(node, tmp_path, text):
    (path := tmp_path / "Flags.CSV").write_bytes(text.encode())
    done = await command(node, "load", str(path))
    assert (done.stderr, await read_all(node)) == ("", VALUES)
    assert [entry.expires_at async for entry in node.kv.list()] == [pytest.approx(END, abs=60)] * len(VALUES)


async def test_the_option_overrides_the_extension(node, tmp_path):
    (path := tmp_path / "flags.csv").write_text('{"key": "a", "value": "on"}')
    await command(node, "load", str(path), "--format", "json")
    assert await read_all(node) == {"a": "on"}


@pytest.mark.parametrize("column", ["Expires", "TTL (s)", "ttl_seconds"])
async def test_a_misnamed_expiry_stores_no_permanent_key(node, column):
    done = await load(node, f"key,value,{column}", "a,on,30", options="--format csv")
    assert (done.exit_code, "name it ttl or expires_at" in done.stderr, await read_all(node)) == (2, True, {})


async def test_an_unknown_column_gets_a_warning(node):
    done = await load(node, "value,note,key", "on,why,a", options="--format csv")
    assert ("'note' is ignored" in done.stderr, await read_all(node)) == (True, {"a": "on"})


JSON_FILES = {
    "": '{"key": "a", "value": "ü"}\n\n{"key": "b", "value": "1.10"}\n',
    "--format json": '[\n  {"key": "a", "value": "ü"},\n\n  {"key": "b",\n   "value": "1.10"}\n]\n',
    "--format consul": '[\n  {"key": "a", "flags": 0, "value": "w7w="},\n\n  {"key": "b", "value": "MS4xMA=="}\n]\n',
    "--map": '{\n  "a": "ü",\n\n  "b": 1.10\n}\n',
}


@pytest.mark.parametrize("options", JSON_FILES)
@pytest.mark.parametrize(("encoding", "end"), [("utf-8", "\n"), ("utf-8-sig", "\r\n"), ("utf-8", "\r")])
async def test_json_gives_the_same_entries_however_it_was_saved(node, options, encoding, end):
    done = await load(node, JSON_FILES[options].replace("\n", end).encode(encoding), options=options)
    assert (done.stderr, await read_all(node)) == ("", {"a": "ü", "b": "1.10"})


STORED_LIST = """[
  {"key": "a", "value": "dHJ1ZQ==", "clock": 3, "dot": {"node_id": "n", "generation": 1, "sequence": 2}, \
"expires_at": 1931247000.0, "node_bound": false, "ephemeral": false},
  {"key": "b", "value": {"base64": "/w=="}, "clock": 4, "dot": {"node_id": "n", "generation": 1, "sequence": 3}, \
"expires_at": null, "node_bound": true, "ephemeral": true}
]
"""
STORED_DUMP = """{"key": "a", "value": "dHJ1ZQ==", "expires_at": 1931247000.0}
{"key": "b", "value": {"base64": "/w=="}, "ephemeral": true}
"""


@pytest.mark.parametrize("text", [STORED_LIST, STORED_DUMP], ids=["list", "dump"])
@pytest.mark.parametrize("name", ["-", "saved", "saved.json", "saved.jsonl"])
async def test_stored_output_of_list_and_dump_needs_no_option(node, tmp_path, text, name):
    (tmp_path / name).write_text(text)
    await command(node, "load", name if name == "-" else str(tmp_path / name), given=text.encode())
    assert [(entry.value, entry.expires_at, entry.node_bound) async for entry in node.kv.list()] == [
        ("dHJ1ZQ==", pytest.approx(END, abs=60), False),
        (b"\xff", None, True),
    ]


async def test_a_value_of_consul_is_text_bytes_or_empty(node):
    entries = [{"key": "a", "value": "YmFy"}, {"key": "b", "value": "/w=="}, {"key": "folder/", "value": None}]
    await load(node, json.dumps(entries, indent="\t"), options="--format consul")
    assert await read_all(node) == {"a": "bar", "b": b"\xff", "folder/": ""}


async def test_a_map_keeps_the_text_of_its_numbers(node):
    values = {"id": "1234567890123456789", "huge": "1e999", "on": "true", "nested": '{"a": [1.10, "ü}", null, {}]}'}
    await load(node, "{" + ",".join(f'"{key}": {text}' for key, text in values.items()) + "}", options="--map")
    assert await read_all(node) == values


@pytest.mark.parametrize(
    ("options", "text", "error"),
    [
        ("", '[{"key": "a", "value": "dHJ1ZQ=="}]', "line 1: an array needs --format consul"),
        ("", '[{"key": "a", "flags": 0, "value": "dHJ1ZQ=="}]', "line 1: an array needs --format consul"),
        ("--format json", '[{"key": "a", "flags": 0, "value": "dHJ1ZQ=="}]', "add --format consul"),
        ("--format consul", '[{"Key": "a", "Value": "true"}]', "line 1: 'Key' is not a field of `consul kv export`"),
        ("--format consul", '[\n{"key": "a", "value": "on!"}]', "line 2: value is not base64"),
        ("--format consul", '[{"key": "a", "value": 0}]', "line 1: value is not base64"),
        ("--format consul", "[1]", "line 1: it must be an object"),
        (
            "",
            "key,value\na,on\n",
            "line 1: invalid JSON: expecting value at column 1; for CSV with a header, add --format csv",
        ),
        ("", '{"key": "a", "value": "b"}'.encode("utf-16"), "line 1: it is not UTF-8; save the file as"),
        ("--format csv", "key,value\nKöln,on\n".encode("cp1252"), "line 2: it is not UTF-8; save the file as"),
        ("--format csv", "name;setting\na;on\n", "line 1: the CSV header is missing"),
        ("--format csv", "| key | value |\n| a | on |\n", "line 1: the CSV header is missing"),
        ("--format csv", "key  , value\na    , on  \n", "line 1: spaces align the columns"),
        ("--format csv", "key,value,key\n", "line 1: the CSV header has the column 'key' twice"),
        ("--format csv", "key,value\nKey,Value\n", "line 2: the CSV header is repeated"),
        ("--format csv", "key,value\nprice,1,10\n", "line 2: the CSV row has a cell without a column"),
        ("--format csv", "key,value\nprice\n", "line 2: the CSV row has fewer cells"),
        ("--format csv", 'key,value\na,"b\nc,d\n', "invalid CSV"),
        ("--format csv", "key,value,ttl\na,on,0\n", "line 2: ttl is 0"),
        ("--format csv", "key,value,expires_at\na,on,01/02/2031\n", "line 2: expires_at is '01/02/2031'"),
        ("--map", "[]", "one JSON object"),
        ("--map", '{"a": 1}\n{"b": 2}\n', "line 2: invalid JSON: extra data at column 1"),
        ("--map", '{"a": 1,\n"b": [1,\n3 4,\n5]}\n', "line 3: invalid JSON: expecting ',' delimiter at column 3"),
        ("--map", '{"a": 1,\n"b": 2\n', "line 2: invalid JSON: expecting ','"),
        ("--map", '{"a": 1, "": 2}', "entry 2: key is empty"),
        ("--map --format csv", "{}", "either --map or --format csv"),
    ],
)
async def test_a_file_that_does_not_fit_its_format_is_an_error_that_names_the_place(node, options, text, error):
    done = await load(node, text, options=options)
    assert (done.exit_code, error in done.stderr, await read_all(node)) == (2, True, {}), done.stderr


@pytest.mark.parametrize(("options", "text"), [("", b"x" * 4_000_000), ("--map", b"{\n" + b'"a": 1,\n' * 500_000)])
async def test_reading_stops_at_the_size_limit(node, monkeypatch, options, text):
    monkeypatch.setattr(entry_files, "MAX_FILE_BYTES", 1 << 20)
    monkeypatch.setattr(entry_files, "MAX_MAP_BYTES", 1 << 20)
    done = await command(node, "load", "-", *options.split(), given=(given := io.BytesIO(text)))
    assert (done.exit_code, "1 MiB" in done.stderr, given.tell() < 2_000_000) == (2, True, True)


@pytest.mark.parametrize(
    ("options", "text"), [("--format=csv", b"key,value\na,on\nb\n"), ("--skip=0", b'{"key": "a", "value": "on"} 1\n')]
)
async def test_the_first_rows_of_a_slow_pipe_wait_for_no_further_input(node, options, text):
    rest = io.BytesIO(text)

    class OpenPipe(io.RawIOBase):
        def readable(self):
            return True

        def readinto(self, buffer):
            assert rest.tell() < len(text), "this read would block"
            return rest.readinto(buffer[:2])

    done = await command(node, "load", "-", options, given=io.BufferedReader(OpenPipe()))
    assert (done.exit_code, await read_all(node)) == (2, {"a": "on"})


@pytest.mark.parametrize("frame", ["{}", "[{}]"], ids=["lines", "array"])
def test_json_is_read_in_constant_memory(frame):
    line = json.dumps({"key": "a", "value": "v" * 10_000, "clock": 1}) + "\n"
    file = entry_files.JsonFile(io.BytesIO(frame.format(line * 1_000).encode()), None)
    tracemalloc.start()
    try:
        assert sum(1 for _ in file) == 1_000
        assert tracemalloc.get_traced_memory()[1] < 1_000_000
    finally:
        tracemalloc.stop()
