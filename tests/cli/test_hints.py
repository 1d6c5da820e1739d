"""Hints for typos, and for the commands and options of Consul, etcd, Serf and Redis."""

import click
import pytest
from click.testing import CliRunner

from gossip_grpc.cli import hints
from gossip_grpc.cli.root import root


def read_error(line: str) -> str:
    result = CliRunner().invoke(root, line.split())
    assert result.exit_code == 2
    return result.stderr.splitlines()[-1]


@pytest.mark.parametrize(
    ("line", "meant"),
    [
        ("kv set a b", "'put'"),
        ("agent -dev", "'node'"),
        ("version", "'--version'"),
        ("INCR visits", "'counter add'"),
        ("force-leave a", "'members forget'"),
        ("snapshot save f", "'backup' or 'restore'"),
        ("kv list -o json", "'--output'"),
        ("-o json members", "'--output'"),
        ("members -format=json", "'--output'"),
        ("status -http-addr=a:1", "'--address'"),
        ("kv get a --endpoints a:1", "'--address'"),
        ("kv get -recurse a", "'kv list'"),
        ("kv delete -recurse a", "'--prefix'"),
        ("config check --port 1", "'--peer-listen' or '--client-listen'"),
        ("config check -data-dir d", "'--data-dir'"),
        ("config check --dat-dir d", "'--data-dir'"),
        ("config check --data d", "'--data-dir'"),
        ("event pub a b", "'publish'"),
        ("memebrs", "'members'"),
    ],
)
def test_a_hint_names_what_does_the_job(line: str, meant: str) -> None:
    assert f"; did you mean {meant}?" in read_error(line)


@pytest.mark.parametrize("line", ["intention", "connect", "kv purge", "config check --vector"])
def test_a_roughly_similar_name_is_not_suggested(line: str) -> None:
    assert "did you mean" not in read_error(line)


def test_the_set_of_redis_leads_to_kv_put() -> None:
    assert read_error("set greeting hello").endswith("To write a key, use 'kv put'")


def find_command(words: list[str]) -> click.Command:
    command = root
    for word in words:
        if word.startswith("--"):
            assert any(word in one.opts for one in command.params), words
        elif not word.isupper():
            command = command.get_command(click.Context(command), word)
            assert command is not None, words
    return command


def list_options(command: click.Command) -> set[str]:
    context = click.Context(command)
    names = command.list_commands(context) if isinstance(command, click.Group) else []
    own = {option for one in command.params for option in one.opts}
    return own.union(*(list_options(command.get_command(context, name)) for name in names))


def test_every_suggestion_exists_and_no_foreign_command_does() -> None:
    for group, table in hints.COMMANDS.items():
        parent = find_command(group.split())
        for words, meant in table.items():
            assert set(words.split()).isdisjoint(parent.list_commands(click.Context(parent)))
            for line in meant:
                find_command(f"{group} {line}".split())
    for line in hints.OTHER_COMMANDS.values():
        find_command(line.split())
    assert {option for meant in hints.OPTIONS.values() for option in meant} <= list_options(root)
