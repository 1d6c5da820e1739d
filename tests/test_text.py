"""Text stays text: in pipes, errors, the HTTP watch and a handler's environment."""

import asyncio
import base64
import json
import os
import re
import subprocess
import sys
from pathlib import Path
from urllib.parse import quote

import click
import pytest
from click.testing import CliRunner
from hypothesis import given
from hypothesis import strategies as st

import gossip_grpc
from gossip_grpc.cli.exits import fail
from gossip_grpc.common.parsing import has_controls
from gossip_grpc.errors import LocalError
from gossip_grpc.node.server.transport.handlers import describe_failure
from gossip_grpc.process.config.rules import Tags
from tests.node.web.test_calls import KV, call
from tests.stock_clients.test_rules import run
from tests.support.nodes import until
from tests.support.processes import DEADLINE
from tests.support.texts import CONTROLS, ORDINARY, sample_texts, texts

TEXTS = sorted(sample_texts(200))
LEGACY_LOCALE = {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}


def unescape(cell):
    return cell.encode("latin-1", "backslashreplace").decode("unicode_escape")


async def test_ordinary_text_is_accepted_wherever_control_characters_are_not(node):
    assert all(map(has_controls, CONTROLS))
    for text in ORDINARY:
        assert Tags().from_flags([f"owner={text}"]) == {"owner": text}
        await node.set.add(text, text)
        assert (await run(node, "set", "get", text)).stdout == f"{text}\n"


def test_no_module_has_its_own_idea_of_a_control_character():
    sources = [path for path in Path(gossip_grpc.__file__).parent.rglob("*.py") if "sim" not in path.parts]
    lines = [line for path in sources for line in path.read_text().splitlines() if ".isprintable()" in line]
    assert [line for line in lines if ".isascii()" not in line] == []


async def test_what_a_command_prints_into_a_pipe_can_be_read_back(node):
    await node.set.add("set", *TEXTS)
    await node.kv.put_many({text: text for text in TEXTS})
    lines = (await run(node, "set", "get", "set")).stdout.splitlines()
    assert [unescape(line) for line in lines] == TEXTS
    assert not any(line.startswith("base64:") for line in lines)
    rows = [re.split(" {2,}", line) for line in (await run(node, "kv", "list")).stdout.splitlines()[1:]]
    assert sorted((unescape(row[0]), unescape(row[-1])) for row in rows) == [(text, text) for text in TEXTS]
    assert "-" not in [row[0] for row in rows]
    dumped = map(json.loads, (await run(node, "kv", "dump")).stdout.splitlines())
    assert sorted(entry["value"] for entry in dumped) == TEXTS


async def test_a_response_in_json_is_one_line_for_every_reader(node):
    await node.kv.put_many({text: text for text in TEXTS})
    [line] = (await call(node, f"{KV}/List", {"pageSize": len(TEXTS)})).text.splitlines()
    assert sorted(entry["value"]["text"] for entry in json.loads(line)["entries"]) == TEXTS


@given(texts.filter(lambda text: not has_controls(text)))
def test_an_error_keeps_the_arguments_of_a_suggested_command(text):
    command = click.command(lambda: fail(f"run\n  kv list '{text}'"))
    assert CliRunner().invoke(command).stderr == f"Error: run kv list '{text}'\n"


@given(texts, st.integers(1, 4096))
def test_the_trailers_of_an_error_fit_the_buffer_of_a_proxy(text, repetitions):
    long = text * repetitions
    error = LocalError(f"{long!r} is wrong", field=long, metadata={"key": long, "session": "s" * 200})
    _, message, [(_, details), _] = describe_failure(error)
    assert len(quote(message, safe=" ")) + len(base64.b64encode(details)) < 4096 - 500


@pytest.mark.long
async def test_a_handler_and_a_dump_keep_any_text_in_a_legacy_locale(node, tmp_path):
    env = os.environ | LEGACY_LOCALE | {"GOSSIP_ADDRESS": node.client_address}
    cli, seen = [sys.executable, "-m", "gossip_grpc"], tmp_path / "seen"
    topics = [f"t/{text}/" for text in sample_texts(20) if "*" not in text]
    script = f'printf "%s\\0" "$GOSSIP_TOPIC" >> {seen}'
    arguments = "event", "handle", "--topic", "t/*", "--", "sh", "-c", script
    handler = await asyncio.create_subprocess_exec(*cli, *arguments, env=env, stderr=subprocess.PIPE)
    try:
        await asyncio.wait_for(handler.stderr.readline(), DEADLINE)  # it has subscribed
        for topic in topics:
            await node.event.publish(topic, "")
        await until(lambda: handler.returncode or (seen.exists() and seen.read_bytes().count(b"\0") == len(topics)))
    finally:
        if handler.returncode is None:
            handler.terminate()
        await handler.communicate()
    assert seen.read_bytes().decode().split("\0")[:-1] == topics

    await node.kv.put_many({text: text for text in TEXTS})
    dump = await asyncio.to_thread(subprocess.check_output, [*cli, "kv", "dump"], env=env, timeout=DEADLINE)
    assert sorted(entry["value"] for entry in map(json.loads, dump.splitlines()) if "value" in entry) == TEXTS
