"""The rules of rules.py in the CLI and over HTTP, and those that follow from the schema and the list of commands."""

import asyncio
import json
import re

import click
import pytest
from click.testing import CliRunner
from google.protobuf.message_factory import GetMessageClass

from gossip_grpc import InvalidArgumentError
from gossip_grpc.cli.root import root
from gossip_grpc.client.transport.connections import check_token_stays_local
from gossip_grpc.node.web.requests import FieldError, from_json
from tests.node.web.test_calls import call
from tests.stock_clients.rules import CALLS, METHODS, SETTINGS, TOKEN, list_fields, nest, with_port_of
from tests.support.processes import DEADLINE


async def run(node, *words, variables=()):
    env = with_port_of(node, {"GOSSIP_ADDRESS": "127.0.0.1:PORT"} | dict(variables))
    return await asyncio.wait_for(asyncio.to_thread(CliRunner().invoke, root, words, env=env), DEADLINE)


@pytest.mark.parametrize("rule", CALLS.values(), ids=CALLS)
async def test_the_cli_and_http_reject_a_bad_call(node, rule):
    await node.kv.put("key", "old")
    done = await run(node, *rule.cli)
    assert done.exit_code == 2
    assert re.search(rule.error, done.stderr)
    response = await call(node, f"/gossip.v1.{rule.http[0]}", rule.http[1])
    assert re.search(rule.error, response.text)
    assert "invalid_argument" in response.text
    assert (await node.kv.get("key")).value == "old"


@pytest.mark.parametrize(("variables", "error"), SETTINGS.values(), ids=SETTINGS)
async def test_the_cli_rejects_unsafe_settings(node, variables, error):
    done = await run(node, "kv", "get", "key", variables=variables)
    assert (done.exit_code, error in done.stderr) == (2, True), done.output


async def test_the_cli_sends_a_token_in_plaintext_by_choice(node):
    variables = {"GOSSIP_ADDRESS": "REMOTE:PORT", "GOSSIP_TOKEN": TOKEN}
    assert (await run(node, "--insecure", "kv", "put", "key", "value", variables=variables)).exit_code == 0


def test_only_loopback_and_unix_sockets_count_as_this_machine():
    check_token_stays_local(["127.0.0.2:1", "localhost:1", "[::1]:1", "unix:/run/a", "dns:///localhost:1"])
    for address in ("localhost.invalid:1", "127.0.0.1.invalid:1", "srv:nodes.invalid", "ipv4:127.0.0.1:1,192.0.2.1:1"):
        with pytest.raises(InvalidArgumentError, match="in plaintext"):
            check_token_stays_local([address])


def list_text_parameters(command, words=()):
    """Yield the command line that leaves a parameter empty, for each text parameter of the commands for a node."""
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from list_text_parameters(command.get_command(context, name), (*words, name))
    if not any(one.name == "address" for one in command.params):
        return
    arguments = [one for one in command.params if isinstance(one, click.Argument)]
    for one in command.params:
        is_data = one.name in ("value", "payload", "elements") or (words[:1], one.opts) == (("members",), ["--zone"])
        if one.type is click.STRING and one.expose_value and one.nargs < 2 and not is_data:
            before = ["1"] * arguments.index(one) if one in arguments else [one.opts[0]]
            yield [*words, *before, ""]


async def test_no_command_takes_an_empty_name_or_selector(node):
    lines = list(list_text_parameters(root))
    assert ["query", "ask", "--tag", ""] in lines
    lines += [["kv", "list", "--separator="], ["members", "--tag", " "], ["service", "resolve", "a", "--tag=,"]]
    for line in [*lines, ["wait-for-copies", "--session", ""]]:
        done = await run(node, *line)
        assert (done.exit_code, "it is empty" in done.stderr) == (2, True), (line, done.output)


async def test_an_empty_selector_is_not_all_members_or_services(node):
    for selector in ({"nodes": []}, {"tags": {}}):
        with pytest.raises(InvalidArgumentError, match="is empty"):
            await node.query.ask("reboot", **selector)
    with pytest.raises(InvalidArgumentError, match="is empty"):
        node.instances("")
    for selector in ({"nodeIds": []}, {"nodeIds": None}, {"tags": {}}):
        assert "is empty" in (await call(node, "/gossip.v1.QueryService/Ask", {"name": "reboot", **selector})).text


@pytest.mark.parametrize("method", METHODS.values(), ids=METHODS)
def test_json_has_no_field_that_is_ignored_or_mangled(method):
    def parse(request, *, is_strict=True):
        return from_json(GetMessageClass(method.input_type), json.dumps(request).encode(), is_strict=is_strict)

    with pytest.raises(FieldError, match="ex is not a field"):
        parse({"ex": 30})
    for path, field in list_fields(method.input_type):
        inner = field.message_type
        if inner and inner.file.package == "gossip.v1" and not inner.GetOptions().map_entry:
            with pytest.raises(FieldError, match="ex is not a field"):
                parse(nest(path, {"ex": 30}))
        if field.type == field.TYPE_BYTES:
            assert len({parse(nest(path, text)).SerializeToString() for text in ("+/8=", "-_8")}) == 1
            for text in ("пароль", '{"a": 1}', "data:;base64,AAAA", "AAAAA", "AA=A", "AAAA\n", "===="):
                with pytest.raises(FieldError, match="is not base64"):
                    parse(nest(path, text), is_strict=False)
