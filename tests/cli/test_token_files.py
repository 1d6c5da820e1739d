"""`token list` and `token revoke` on an access file."""

import json
import shlex
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from click.testing import CliRunner

from gossip_grpc.cli import token
from gossip_grpc.cli.root import root
from gossip_grpc.process.security.access import AccessFile, Role, format_entry, token_hash

FILE = Path("access.toml")


@pytest.fixture(autouse=True)
def _own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def run(line):
    return CliRunner().invoke(root, ["token", *shlex.split(line)], catch_exceptions=False)


def select_valid(*tokens):
    return [each for each in tokens if AccessFile(str(FILE)).load().find_rights(each, ())]


def test_a_rotation_names_the_older_token_and_the_command_that_revokes_it():
    first, other, second = (run(f"new --role write --name {name} --kv flags/") for name in ("web", "api", "web"))
    tokens = [done.stdout.strip() for done in (first, other, second)]
    listed = json.loads(run("list --output json").stdout)
    assert [each["id"] for each in listed] == [token_hash(each)[:8] for each in tokens]
    assert all(each["created_at"] and each["prefixes"] == {"kv": ["flags/"]} for each in listed)
    assert "older" not in other.stderr
    assert (run("revoke api typo").exit_code, select_valid(*tokens)) == (1, tokens)
    run(second.stderr.partition("run: gossip-grpc token")[2])
    assert select_valid(*tokens) == tokens[1:]
    run("revoke web api")
    assert (select_valid(*tokens), run("list --output json").stdout.strip()) == ([], "[]")


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_all_entries_of_a_token_are_removed_and_the_rest_of_the_file_stays(encoding):
    kept = '# Ann, from Zürich\n[[ client ]]\ncertificate = "ann"\nrole = "admin"\n'
    entries = [format_entry(name, "secret", Role.READ, {}) for name in ("web", "alias")]
    FILE.write_text(f"{entries[0]}\n{kept}{entries[1]}", encoding, newline="\r\n")
    inode = FILE.stat().st_ino
    assert run("revoke web").exit_code == 0
    assert (FILE.read_text(encoding), FILE.stat().st_ino) == (kept, inode)


def test_a_token_that_cannot_be_removed_is_an_error():
    assert (run("revoke web").exit_code, FILE.exists()) == (2, False)
    FILE.write_text(f'client = [{{name = "web", role = "read", token_sha256 = "{token_hash("secret")}"}}]', "utf-8")
    assert (run("revoke web").exit_code, select_valid("secret")) == (2, ["secret"])


@pytest.mark.real
def test_concurrent_commands_write_no_revoked_token_back():
    names = [f"client{number}" for number in range(24)]
    FILE.write_text("".join(format_entry(name, name, Role.READ, {}) for name in names), "utf-8")
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda name: token.revoke.callback((name,), str(FILE), None, keep_newest=False), names))
    assert select_valid(*names) == []
