"""`config check` and the start warn of settings and permissions that have no effect."""

import logging
from pathlib import Path

import pytest
from click.testing import CliRunner

from gossip_grpc import Config, Node
from gossip_grpc.cli.root import root
from gossip_grpc.errors import ConfigError
from gossip_grpc.node.server.access import certificates
from gossip_grpc.process.config import load
from gossip_grpc.process.security.access import MAX_WARNINGS, parse_access_file
from tests.support.nodes import config, until

TOKEN = f'[[client]]\nname = "web"\ntoken_sha256 = "{"0" * 64}"\n'
READER = f'{TOKEN}role = "read"\n'
ANYONE = '[[client]]\nanyone = true\nrole = "read"\n'


@pytest.mark.parametrize(
    ("text", "environ", "warning"),
    [
        ("", {"GOSSIP_TAGS": "GOSSIP_JOIN=a:1"}, "set join itself"),
        ('http_origins = "https://a.example"', {}, "has no effect without http_listen"),
        ('history_retention = "1d"', {}, "has no effect without history_prefixes"),
        ("client_tls = false", {}, "client_tls (file"),
        ('insecure = true\ncluster_key_file = "k"', {}, "keeps TLS on"),
        ("", {"DEFAULT_GOSSIP_DATADIR": "a"}, "did you mean DEFAULT_GOSSIP_DATA_DIR?"),
        ("", {"GOSSIP_TOKEN": "secret"}, "to secure the node, set access_file"),
    ],
)
def test_a_setting_without_an_effect_gets_a_warning(tmp_path, text, environ, warning) -> None:
    (file := tmp_path / "node.toml").write_text(text)
    [found] = load(flags={}, environ=environ, file=file).warnings
    assert warning in found
    assert "secret" not in found


def test_ordinary_tags_and_the_defaults_of_deployment_tools_get_no_warning(tmp_path) -> None:
    (file := tmp_path / "node.toml").write_text(
        'zone = "a"\n[tags]\nzone = "a"\nrole = "web"\nzones = "3"\nnode_ip = "x"\nlock = "y"'
    )
    environ = {"DEFAULT_GOSSIP_DNS_DOMAIN": "a", "DEFAULT_GOSSIP_OF_A_LATER_RELEASE": "1", "MY_GOSSIP_ZONE": "b"}
    assert load(flags={}, environ=environ, file=file).warnings == ()


@pytest.mark.parametrize("environ", [{}, {"GOSSIP_TAGS": "role=web"}])
@pytest.mark.parametrize(
    ("line", "name"),
    [
        ('access_file = "a"', "access_file"),
        ('data-dri = "a"', "data_dir"),
        ('zone = "a"', "zone"),
        ("join = []", "join"),
    ],
)
def test_a_setting_below_tags_is_an_error(tmp_path, line, name, environ) -> None:
    (file := tmp_path / "node.toml").write_text(f'[ tags ]  # of this node\nrole = "cache"\n\n{line}')
    with pytest.raises(ConfigError, match=rf"does not set {name}; move the line above \[tags\]"):
        load(flags={}, environ=environ, file=file)


@pytest.mark.parametrize("variable", ["gossip_access_file", "GOSSIP-ACCESS-FILE"])
def test_a_misspelled_variable_is_an_error(variable) -> None:
    with pytest.raises(ConfigError, match="did you mean GOSSIP_ACCESS_FILE"):
        load(flags={}, environ={variable: "access.toml"}, file=None)


def test_an_inline_tag_may_have_the_name_of_a_setting(tmp_path) -> None:
    (file := tmp_path / "node.toml").write_text('tags = { cluster = "eu" }')
    loaded = load(flags={}, environ={}, file=file)
    assert (loaded.config.tags, loaded.warnings) == ({"cluster": "eu"}, ())


def test_from_env_reads_all_sources_and_logs_their_warnings(tmp_path, monkeypatch, caplog) -> None:
    (file := tmp_path / "node.toml").write_text('zone = "file"\ntags = { data_dir = "d" }')
    for name, value in {"CONFIG": file, "NODE_ID": "a", "PEER_LISTEN": "10.0.0.1:1", "CLUSTER": "shop"}.items():
        monkeypatch.setenv(f"GOSSIP_{name}", str(value))
    found = Config.from_env(node_id="b", insecure="on", profile="wan")
    assert (found.zone, found.cluster, found.node_id, found.acceptable_pause) == ("file", "shop", "b", 8)
    assert "does not set data_dir" in caplog.text
    with pytest.raises(ConfigError, match="TLS is not configured"):
        Config.from_env()
    with pytest.raises(TypeError, match="the nearest is 'node_id'"):
        Config.from_env(nodeid="b")


@pytest.mark.parametrize(("engine", "warns"), [("nghttp2", True), ("grpcio", False), ("", False)])
def test_from_env_warns_of_a_chosen_engine(engine, warns, monkeypatch, caplog) -> None:
    monkeypatch.setenv("GOSSIP_CLIENT_ENGINE", engine)
    Config.from_env()
    assert ("has no effect in an embedded node" in caplog.text) == warns


@pytest.mark.parametrize("is_daemon", [True, False])
def test_acceptors_have_an_effect_by_default_only_in_an_embedded_node(is_daemon) -> None:
    loaded = load(flags={}, environ={"GOSSIP_CLIENT_ACCEPTORS": "4"}, file=None, is_daemon=is_daemon)
    assert ("has no effect with client_engine nghttp2" in str(loaded.warnings)) == is_daemon


def test_from_env_takes_a_path_like_its_text(tmp_path) -> None:
    found = Config.from_env(data_dir=tmp_path, cluster_key_file=tmp_path / "key")
    assert found == Config.from_env(data_dir=str(tmp_path), cluster_key_file=str(tmp_path / "key"))


def list_access_warnings(text: str) -> list[str]:
    return parse_access_file("access.toml", text).list_warnings("access.toml", sees_certificates=True)


@pytest.mark.parametrize(
    ("text", "warning"),
    [
        (READER + 'kv = ["flags/*"]', "client 1 (web): a prefix is not a pattern, so the * in 'flags/*'"),
        (READER + 'event = ["orders.>"]', "the > in 'orders.>'"),
        (READER + 'prefixes = ["^flags"]', "the ^ in '^flags'"),
        (READER + 'kv = ["a/, b/"]', "is read as one prefix"),
        (READER + 'kv = ["${APP}/"]', "is read literally"),
        (READER + 'kv = [" a/"]', "includes its spaces"),
        (READER + 'query = ["ping"]', "queries need the role write"),
        (READER + 'service = ["shop/"]', "allows no service"),
        (READER + 'prefixes = ["app/"]\nkv = ["app/flags/"]', "kv has no effect"),
        (READER + 'prefixes = ["app/"]\nevent = []', "event has no effect"),
        (f'{READER}kv = ["a/"]\n{TOKEN}role = "admin"', "the client has another entry"),
        (f'{READER}kv = ["a/"]\n{ANYONE}', "anyone gets more"),
        ('[[client]]\ncertificate = "*.example"\nrole = "read"', "name is not a pattern"),
    ],
)
def test_a_permission_without_its_apparent_effect_gets_a_warning(text: str, warning: str) -> None:
    [found] = list_access_warnings(text)
    assert warning in found


@pytest.mark.parametrize(
    "text",
    [
        READER + 'kv = ["c++", "a,b", "user#"]\nevent = []',
        READER + 'prefixes = ["app/"]\nkv = ["shared/"]',
        f'{READER}{TOKEN}role = "write"\nkv = ["a/"]\nquery = ["ping"]',
        f'{READER}{ANYONE}kv = ["public/"]',
        READER + READER,
    ],
)
def test_effective_permissions_get_no_warning(text: str) -> None:
    assert list_access_warnings(text) == []


def test_config_check_warns_of_the_access_file(tmp_path: Path) -> None:
    (file := tmp_path / "access.toml").write_text('[[client]]\ncertificate = "ann.example"\nrole = "admin"')
    result = CliRunner().invoke(root, ["config", "check", "--insecure", "--access-file", str(file)])
    assert (result.exit_code, result.stdout) == (0, "OK\n")
    assert f"Warning: {file}: the entries with a certificate, such as 'ann.example', have no effect" in result.stderr


async def test_a_node_warns_of_the_access_file_at_its_start_and_at_a_reload(tmp_path, caplog, monkeypatch) -> None:
    monkeypatch.setattr(certificates, "CREDENTIALS_POLL_INTERVAL", 0.01)
    caplog.set_level(logging.WARNING)
    (file := tmp_path / "access.toml").write_text(READER + 'kv = ["first/*"]')
    async with Node(config(access_file=str(file))):
        await until(lambda: "first/*" in caplog.text)
        file.write_text(READER + f"kv = {[f'second/{number}*' for number in range(25)]}")
        await until(lambda: "5 more warnings" in caplog.text)
    assert caplog.text.count("second/") == MAX_WARNINGS


@pytest.mark.parametrize("variable", ["GOSSIP_ACCESS_FILE", "GOSSIP_CLIENT_TLS_CA"])
def test_an_empty_variable_does_not_open_the_node(variable):
    with pytest.raises(ConfigError, match=f"{variable}.: it is empty"):
        load(flags={}, environ={variable: ""}, file=None)
