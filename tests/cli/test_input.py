"""Commands warn about doubtful input, reject invalid input without a traceback, and print no control characters."""

import asyncio
import json
import time
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from gossip_grpc import Node
from gossip_grpc.cli.root import root
from gossip_grpc.node.discovery import definitions

CONTROLS = "\x1b[2J\x07\x7f\x9b\u202e"


async def run(*args: object, stdin: str = "") -> Result:
    return await asyncio.to_thread(CliRunner().invoke, root, list(map(str, args)), input=stdin, color=True)


@pytest.mark.parametrize("tag", ["dsn=host=db port=5432", "labels=app=web,tier=db", 'etag="abc"', "a= b"])
async def test_one_flag_is_one_literal_tag(tag: str) -> None:
    result = await run("config", "print", "--output", "json", "--node-id", "a", "--tag", tag)
    assert json.loads(result.stdout)["tags"]["value"] == dict([tag.split("=", 1)])
    assert result.stderr == ""


@pytest.mark.parametrize(
    ("flags", "value"),
    [("--client-tls --node-id a", "on"), ("--node-id a --client-tls", "on"), ("--client-tls off --node-id a", "off")],
)
async def test_a_switch_does_not_take_the_next_flag_as_its_value(flags: str, value: str) -> None:
    settings = json.loads((await run("config", "print", "--output", "json", *flags.split())).stdout)
    assert (settings["client_tls"]["value"], settings["node_id"]["value"]) == (value, "a")


async def test_a_ttl_with_three_decimals_is_accepted_with_a_warning(node: Node) -> None:
    result = await run("kv", "put", "a", "b", "--ttl", "90.500", "--address", node.client_address)
    assert result.stderr.startswith("Warning: --ttl 90.500 is read as 90.5 seconds")
    assert 0 < ((await node.kv.get("a")).expires_at or 0) - time.time() <= 90.5


@pytest.mark.parametrize(
    ("field", "problem"),
    [
        (f'"ttl": {"9" * 400}', "ttl is"),
        (f'"ttl": {"9" * 5000}', "ttl is"),
        ('"ttl": 1e300', "ttl"),
        (f'"expires_at": {"9" * 400}', "expires_at is"),
        (f'"clock": {"[" * 200_000}{"]" * 200_000}', "nested too deeply"),
    ],
    ids=lambda text: text[:20],
)
async def test_load_rejects_extreme_json_in_one_short_line(node: Node, field: str, problem: str) -> None:
    line = f'{{"key": "a", "value": "b", {field}}}\n'
    result = await run("kv", "load", "-", "--address", node.client_address, stdin=line)
    assert (result.exit_code, problem in result.stderr, len(result.stderr) < 300) == (2, True, True)


async def test_dump_escapes_control_characters_and_keeps_their_value(node: Node) -> None:
    text = f"é{CONTROLS}"
    await node.kv.put(text, text)
    [line] = (await run("kv", "dump", "--address", node.client_address)).stdout.splitlines()
    assert line.isprintable()
    assert "é" in line
    assert json.loads(line) == {"key": text, "value": text}


@pytest.mark.parametrize(
    ("flag", "content"),
    [
        ("--services-file", "[[service]]\nname = {}\nport = 1"),
        ("--services-file", "[[service]]\n{} = 1"),
        ("--config", "{} = 1"),
        ("--config", "zone = {}"),
    ],
)
async def test_errors_about_files_have_no_control_characters(tmp_path: Path, flag: str, content: str) -> None:
    file = tmp_path / "file.toml"
    file.write_text(content.format(json.dumps(CONTROLS)))
    result = await run("config", "check", "--node-id", "a", flag, file)
    assert result.exit_code == 2
    assert result.stderr.strip().isprintable()


async def test_errors_escape_the_arguments_that_they_repeat(tmp_path: Path) -> None:
    result = await run("inspect", tmp_path / CONTROLS)
    assert (result.exit_code, result.stderr.strip().isprintable()) == (2, True)


async def test_config_check_rejects_more_services_than_a_node_accepts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(definitions, "MAX_INSTANCES", 2, raising=False)
    file = tmp_path / "services.toml"
    for count, output in ((2, "OK"), (3, "has 3 services, but a node accepts at most 2")):
        file.write_text("".join(f'[[service]]\nname = "web"\nport = {port + 1}\n' for port in range(count)))
        assert output in (await run("config", "check", "--node-id", "a", "--services-file", file)).output


async def test_config_check_rejects_a_file_as_the_data_directory() -> None:
    result = await run("config", "check", "--node-id", "a", "--data-dir", __file__)
    assert (result.exit_code, "is a file, but must be a directory" in result.stderr) == (2, True)
