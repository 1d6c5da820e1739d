"""The configuration: where values come from, what is refused, and what is said about it."""

import dataclasses
import json
import re
import runpy
import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest

from gossip_grpc.core.engine import EngineSettings
from gossip_grpc.core.members.peer_selection import SelectorKind
from gossip_grpc.core.members.phi_accrual import DetectorSettings
from gossip_grpc.core.model.limits import MAX_WIRE_KEY_BYTES, Limits
from gossip_grpc.core.replica.digests import Strategy
from gossip_grpc.errors import ConfigError
from gossip_grpc.gen.gossip.v1 import peer_pb2
from gossip_grpc.process.config import Config, load
from gossip_grpc.process.config.loading import OTHER_VARIABLES, Loaded
from gossip_grpc.process.config.node_settings import PROFILES, SETTINGS, TLS_SETTINGS, defaults
from gossip_grpc.process.config.rules import FilePath, Number


def loaded(
    flags: Mapping[str, object] | None = None,
    environ: Mapping[str, str] | None = None,
    file: Path | str | None = None,
) -> Loaded:
    return load(flags=flags or {}, environ=environ or {}, file=file)


def problems(
    flags: Mapping[str, object] | None = None,
    environ: Mapping[str, str] | None = None,
    file: Path | str | None = None,
) -> list[str]:
    with pytest.raises(ConfigError) as caught:
        loaded(flags, environ, file)
    return str(caught.value).split("\n")


def toml(directory: Path, text: str) -> Path:
    path = directory / "node.toml"
    path.write_text(text)
    return path


# Where values come from


def test_without_anything_given_all_values_are_defaults() -> None:
    result = loaded()
    expected = {**defaults(), "node_id": result.config.node_id}
    assert dataclasses.asdict(result.config) == expected
    assert result.sources == dict.fromkeys(expected, "default")


def test_node_id_defaults_to_the_host_name(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("socket.gethostname", lambda: "host-7.example")
    assert Config().node_id == "host-7.example"
    assert loaded(environ={"GOSSIP_NODE_ID": ""}).config.node_id == "host-7.example"


def test_an_invalid_host_name_requires_an_explicit_node_id(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("socket.gethostname", lambda: "Ann's laptop")
    [line] = problems()
    assert line.startswith("""node_id (host name): got "Ann's laptop", expected 1 to 128 characters of""")
    assert line.endswith("set --node-id or GOSSIP_NODE_ID or node_id in the TOML file")
    assert Config(node_id="n1").node_id == "n1"


@pytest.mark.parametrize(
    ("flags", "environ", "text", "value", "source"),
    [
        ({"gossip_interval": 4}, {"GOSSIP_GOSSIP_INTERVAL": "5"}, "gossip_interval = 6", 4, "flag --gossip-interval"),
        ({}, {"GOSSIP_GOSSIP_INTERVAL": "5"}, "gossip_interval = 6", 5, "environment GOSSIP_GOSSIP_INTERVAL"),
        ({}, {}, "gossip_interval = 6", 6, "file {file}"),
        ({}, {}, "", 1, "default"),
        ({"gossip_interval": None}, {"GOSSIP_GOSSIP_INTERVAL": ""}, "gossip_interval = 6", 6, "file {file}"),
    ],
)
def test_flags_come_before_environment_before_file_before_defaults(
    tmp_path: Path, flags: dict[str, object], environ: dict[str, str], text: str, value: int, source: str
) -> None:
    file = toml(tmp_path, text)
    result = loaded(flags, environ, file)
    assert result.config.gossip_interval == value
    assert result.sources["gossip_interval"] == source.format(file=file)


def test_the_environment_names_the_file_if_the_command_line_does_not(tmp_path: Path) -> None:
    file = toml(tmp_path, "gossip_interval = 6")
    assert loaded(environ={"GOSSIP_CONFIG": str(file)}).sources["gossip_interval"] == f"file {file}"
    other = tmp_path / "other.toml"
    other.write_text("gossip_interval = 7")
    assert loaded(environ={"GOSSIP_CONFIG": str(file)}, file=other).config.gossip_interval == 7


EXAMPLES: dict[str, tuple[str, object]] = {
    "node_id": ("n-1.x_Y", "n-1.x_Y"),
    "data_dir": ("/var/lib/gossip", "/var/lib/gossip"),
    "cluster": ("c", "c"),
    "peer_listen": ("[::1]:0", "[::1]:0"),
    "client_listen": ("localhost:7", "localhost:7"),
    "http_listen": ("localhost:8", "localhost:8"),
    "http_origins": ("https://a.example,http://[::1]:80", "https://a.example,http://[::1]:80"),
    "dns_listen": ("localhost:9", "localhost:9"),
    "datacenter": ("berlin", "berlin"),
    "dns_domain": ("gossip.internal", "gossip.internal"),
    "advertise": ("node.example:1", "node.example:1"),
    "advertise_client": ("10.0.0.1:2", "10.0.0.1:2"),
    "join": ("a:1, [::1]:2,a:1,", ("a:1", "[::1]:2")),
    "cluster_key_file": ("/etc/cluster.key", "/etc/cluster.key"),
    "client_tls": ("off", "off"),
    "consul_access": ("open", "open"),
    "access_file": ("/etc/access.toml", "/etc/access.toml"),
    "services_file": ("/etc/services.toml", "/etc/services.toml"),
    "insecure": ("on", "on"),
    "in_memory": ("off", "off"),
    "peer_tls_cert": ("/tls/peer.crt", "/tls/peer.crt"),
    "peer_tls_key": ("/tls/peer.key", "/tls/peer.key"),
    "peer_tls_ca": ("/tls/peer-ca.crt", "/tls/peer-ca.crt"),
    "peer_tls_name": ("nodes.example", "nodes.example"),
    "client_tls_cert": ("/tls/client.crt", "/tls/client.crt"),
    "client_tls_key": ("/tls/client.key", "/tls/client.key"),
    "client_tls_ca": ("/tls/client-ca.crt", "/tls/client-ca.crt"),
    "strategy": ("pull", Strategy.PULL),
    "clock": ("logical", "logical"),
    "bootstrap_alone": ("on", "on"),
    "voter": ("off", "off"),
    "conditional_prefixes": ("shop/,locks/", ("shop/", "locks/")),
    "max_data_bytes": ("64MiB", 64 << 20),
    "initial_voters": ("a,b", ("a", "b")),
    "retire_members": ("off", "off"),
    "selector": ("round-robin", SelectorKind.ROUND_ROBIN),
    "zone": ("eu west/räck 1", "eu west/räck 1"),
    "tags": ("role=cache, note=a=b,empty=", {"role": "cache", "note": "a=b", "empty": ""}),
    "tracing": ("on", "on"),
    "profile": ("wan", "wan"),
    "gossip_interval": ("0.25", 0.25),
    "bootstrap_window": ("0", 0.0),
    "tombstone_retention": ("60", 60.0),
    "event_retention": ("5", 5.0),
    "heartbeat_interval": ("0.25", 0.25),
    "acceptable_pause": ("2", 2.0),
    "acceptable_outage": ("3", 3.0),
    "reap_after": ("3600", 3600.0),
    "log_format": ("json", "json"),
    "log_level": ("debug", "debug"),
    "max_value_bytes": ("2_097_152", 2097152),
    "max_records": ("10", 10),
    "max_watchers": ("0", 0),
    "failover_grace": ("0s", 0.0),
    "client_engine": ("grpcio", "grpcio"),
    "client_acceptors": ("8", 8),
    "max_connection_age": ("600", 600.0),
    "history_prefixes": ("users/, my flags/", ("users/", "my flags/")),
    "history_max_bytes": ("2MiB", 2 << 20),
    "history_retention": ("7d", 604800.0),
}


def together(name: str) -> dict[str, str]:
    """Examples of a setting and of those without which it is refused."""
    group = next((group for group in TLS_SETTINGS.values() if name in group), (name,))
    peer_tls = ("cluster_key_file",) if group[0] in ("access_file", "client_tls_cert") else ()
    return {each: EXAMPLES[each][0] for each in (*group, *peer_tls)}


@pytest.mark.parametrize("name", SETTINGS)
def test_every_setting_is_read_from_the_environment(name: str) -> None:
    _, value = EXAMPLES[name]
    result = loaded(environ={f"GOSSIP_{each.upper()}": text for each, text in together(name).items()})
    got = getattr(result.config, name)
    assert (got, type(got)) == (value, type(value))
    assert result.sources[name] == f"environment GOSSIP_{name.upper()}"


@pytest.mark.parametrize("name", [name for name, setting in SETTINGS.items() if setting.flag])
def test_every_flag_takes_text_as_the_environment_does(name: str) -> None:
    _, value = EXAMPLES[name]
    result = loaded(flags=together(name))
    assert getattr(result.config, name) == value
    assert result.sources[name] == f"flag {SETTINGS[name].flag}"


def test_every_setting_is_read_from_the_file_in_its_own_type(tmp_path: Path) -> None:
    def literal(value: Any) -> str:
        if isinstance(value, dict):
            return "{" + ", ".join(f"{name} = {literal(content)}" for name, content in value.items()) + "}"
        if isinstance(value, tuple):
            return f"[{', '.join(literal(item) for item in value)}]"
        return f'"{value}"' if isinstance(value, str) else str(value)

    file = toml(tmp_path, "\n".join(f"{name} = {literal(value)}" for name, (_, value) in EXAMPLES.items()))
    result = loaded(file=file)
    assert dataclasses.asdict(result.config) == {name: value for name, (_, value) in EXAMPLES.items()}
    assert set(result.sources.values()) == {f"file {file}"}


def test_integers_are_accepted_for_floats(tmp_path: Path) -> None:
    interval = loaded(file=toml(tmp_path, "gossip_interval = 2")).config.gossip_interval
    assert (interval, type(interval)) == (2.0, float)


def test_repeated_flags_arrive_as_sequences() -> None:
    config = loaded(flags={"join": ("a:1", "b:2"), "tags": ("k=v", "l=x,y")}).config
    assert config.join == ("a:1", "b:2")
    assert config.tags == {"k": "v", "l": "x,y"}
    assert loaded(flags={"tags": {"k": "v"}}).config.tags == {"k": "v"}


@pytest.mark.parametrize("nothing", [None, (), []])
def test_flags_that_are_not_given_leave_other_sources_alone(nothing: object) -> None:
    result = loaded(flags={"join": nothing, "tags": nothing}, environ={"GOSSIP_JOIN": "a:1"})
    assert result.config.join == ("a:1",)
    assert result.sources["tags"] == "default"


def test_only_settings_with_a_flag_can_be_given_as_one() -> None:
    flags = {name for name, setting in SETTINGS.items() if setting.flag}
    assert " ".join(sorted(flags)) == (
        "access_file advertise advertise_client client_listen client_tls client_tls_ca client_tls_cert client_tls_key "
        "cluster cluster_key_file conditional_prefixes data_dir dns_listen gossip_interval history_prefixes "
        "http_listen in_memory initial_voters insecure join log_format log_level "
        "node_id peer_listen peer_tls_ca peer_tls_cert peer_tls_key peer_tls_name profile reap_after selector "
        "services_file strategy tags tombstone_retention voter zone"
    )
    assert SETTINGS["tags"].flag == "--tag"
    for name in ("max_records", "nonsense"):
        with pytest.raises(TypeError, match=name):
            loaded(flags={name: 1})


def test_a_config_cannot_be_changed_from_outside() -> None:
    tags = {"k": "v"}
    config = Config(tags=tags)
    tags["k"] = "w"
    assert config.tags == {"k": "v"}
    with pytest.raises(dataclasses.FrozenInstanceError):
        config.max_watchers = 4  # type: ignore[misc]  # that it is refused is the point


# What is refused

FILES = [name for name, setting in SETTINGS.items() if isinstance(setting.rule, FilePath)]

BAD_TEXT: list[tuple[str, str, str]] = [
    ("node_id", "a b", "1 to 128 characters"),
    ("node_id", "x" * 129, "1 to 128 characters"),
    ("node_id", "näme", "1 to 128 characters"),
    ("node_id", "na\nme", "1 to 128 characters"),
    ("cluster", "a/b", "1 to 128 characters"),
    ("peer_listen", "127.0.0.1", "the port is missing"),
    ("peer_listen", ":7946", "the host is missing"),
    ("peer_listen", "::1:7946", "needs brackets"),
    ("peer_listen", "[::1]", "must be followed by :PORT"),
    ("peer_listen", "[::1]7946", "must be followed by :PORT"),
    ("peer_listen", "[127.0.0.1]:1", "not an IPv6 address"),
    ("peer_listen", "[fe80::1%a b]:1", "not an interface name"),
    ("peer_listen", "a:65536", "a number from 0 to 65535"),
    ("peer_listen", "a:-1", "a number from 0 to 65535"),
    ("peer_listen", "a:", "a number from 0 to 65535"),
    ("peer_listen", "a:٣", "a number from 0 to 65535"),
    ("peer_listen", "a: 1", "a number from 0 to 65535"),
    ("http_listen", "7948", "the port is missing"),
    ("http_origins", "a.example", "such as https://app.example"),
    ("dns_listen", "53", "the port is missing"),
    ("datacenter", "a b", "empty for the default"),
    ("dns_domain", "10.0.0.1", "such as gossip.internal"),
    ("dns_domain", "a" * 240, "such as gossip.internal"),
    ("client_listen", "256.1.1.1:1", "not an IPv4 address"),
    ("client_listen", "unix:run/a.sock", "must be absolute"),
    ("client_listen", "unix:/run/", "must be absolute"),
    ("client_listen", f"unix:/{'a' * 107}", "the maximum is 107"),
    ("peer_listen", "unix:/run/a.sock", "the port must be"),
    ("client_listen", "1.2.3:1", "not an IPv4 address"),
    ("client_listen", "-a:1", "not a name"),
    ("client_listen", "a..b:1", "not a name"),
    ("client_listen", "a b:1", "not a name"),
    ("client_listen", "http://a:1/b", "a number from 0 to 65535"),
    ("client_listen", ".".join(["a" * 63] * 4) + ":1", "not a name"),
    ("advertise", "0.0.0.0:1", "means all interfaces"),
    ("advertise", "[::]:1", "means all interfaces"),
    ("advertise", "[::ffff:0.0.0.0]:1", "means all interfaces"),
    ("advertise_client", "[0::0]:1", "means all interfaces"),
    ("join", "a:1,b", "'b': the port is missing"),
    ("join", "a:0", "port 0 cannot be connected to"),
    ("join", "0.0.0.0:1", "means all interfaces"),
    ("insecure", "maybe", "one of off, on"),
    ("client_tls", "maybe", "one of off, on"),
    ("consul_access", "on", "one of tls, token, open"),
    ("client_engine", "h2", "one of grpcio, nghttp2"),
    *((name, "$DIR/x", "this would be a relative path under") for name in FILES),
    ("peer_tls_name", "a b", "empty, or a DNS name"),
    ("strategy", "gossip", "one of push, pull, push-pull"),
    ("selector", "best", "one of random, round-robin"),
    ("voter", "maybe", "one of off, on"),
    ("conditional_prefixes", "shop/*", "a list of key prefixes"),
    ("initial_voters", "a:7946", "an address, and not a node ID"),
    ("initial_voters", "a,b,a", "listed twice"),
    ("retire_members", "maybe", "one of off, on"),
    ("in_memory", "maybe", "one of off, on"),
    ("bootstrap_alone", "maybe", "one of off, on"),
    ("clock", "wall", "one of hybrid, logical"),
    ("zone", "x" * 129, "up to 128 printable characters"),
    ("zone", "a\x1b[2J", "up to 128 printable characters"),
    ("zone", "a\udcff", "up to 128 printable characters"),
    ("tags", "k", "'k' is not of the form NAME=VALUE"),
    ("tags", "=v", "'=v' is not of the form NAME=VALUE"),
    ("tags", "k=v,k=w", "'k' is given twice"),
    ("tags", "k=\udcff", "not printable"),
    ("tags", '{"k": ', "it is not a valid JSON object"),
    ("history_prefixes", "users/*", "'users/*' is a pattern or a list, and not a prefix"),
    ("history_prefixes", 'flags/, "Acme, Inc./"', "'Acme, Inc./' has a comma"),
    ("history_max_bytes", "1KiB", "an integer from 1048576 to"),
    ("history_retention", "0", "a number from 1 to"),
    ("max_watchers", "-1", "an integer from 0 to 100000"),
    ("failover_grace", "-1", "a number from 0 to 3600 seconds"),
    ("max_watchers", "100001", "an integer from 0 to 100000"),
    ("max_watchers", "3.0", "an integer from 0 to 100000"),
    ("max_watchers", "many", "an integer from 0 to 100000"),
    ("max_watchers", "٣", "an integer from 0 to 100000"),
    ("max_watchers", "1" * 5000, "an integer from 0 to 100000"),
    ("gossip_interval", "0", "a number from 0.01 to 3600 seconds"),
    ("gossip_interval", "3601", "a number from 0.01 to 3600 seconds"),
    ("gossip_interval", "nan", "a number from 0.01 to 3600 seconds"),
    ("gossip_interval", "inf", "a number from 0.01 to 3600 seconds"),
    ("gossip_interval", "2 hours", "a number from 0.01 to 3600 seconds"),
    ("bootstrap_window", "-1", "a number from 0 to 3600 seconds"),
    ("data_dir", "C:\\data", "this would be a relative path under"),
    ("tombstone_retention", "0", "a number from 1 to 315360000 seconds"),
    ("event_retention", "0.5", "a number from 1 to 86400 seconds"),
    ("tracing", "maybe", "one of off, on"),
    ("profile", "city", "one of lan, wan, local"),
    ("heartbeat_interval", "0", "a number from 0.01 to 60 seconds"),
    ("acceptable_outage", "601", "a number from 0 to 600 seconds"),
    ("acceptable_pause", "0", "a number from 0.05 to 600 seconds"),
    ("reap_after", "0.5", "a number from 1 to 315360000 seconds"),
    ("log_format", "xml", "one of auto, json, console"),
    ("log_level", "loud", "one of debug, info, warning, error"),
    ("max_value_bytes", "4194304", "an integer from 1 to 2097152 bytes"),
    ("max_data_bytes", "-1", "an integer from 0 to"),
    ("max_records", "0", "an integer from 1 to 1000000000"),
    ("max_watchers", "-1", "an integer from 0 to 100000"),
    ("client_acceptors", "0", "an integer from 1 to 16"),
    ("max_connection_age", "-1", "a number from 0 to 604800 seconds"),
]


def test_the_table_of_bad_values_covers_every_setting() -> None:
    assert {name for name, _, _ in BAD_TEXT} == set(SETTINGS) == set(EXAMPLES)


@pytest.mark.parametrize(("name", "text", "said"), BAD_TEXT)
def test_an_invalid_value_is_rejected_with_the_expected_form_and_a_fix(name: str, text: str, said: str) -> None:
    variable = f"GOSSIP_{name.upper()}"
    [line] = problems(environ={variable: text})
    head, _, rest = line.partition(f", expected {SETTINGS[name].rule.allowed}; ")
    assert rest == f"change or unset {variable}"
    assert head.startswith(f"{name} (environment {variable}): got {repr(text)[:100]}")
    assert said in line
    assert len(line) < 600


BAD_TYPES = [
    ("max_watchers", '"three"', "'three', expected"),
    ("max_watchers", "true", "True (its type is bool)"),
    ("max_watchers", "3.0", "3.0 (its type is float)"),
    ("max_watchers", "0x" + "f" * 5000, "int with too many digits to show"),
    ("gossip_interval", "false", "False (its type is bool)"),
    ("gossip_interval", "nan", "nan, expected"),
    ("gossip_interval", "-inf", "-inf, expected"),
    ("gossip_interval", "0x" + "f" * 300, "characters), expected"),
    ("gossip_interval", "2026-01-01", "datetime.date(2026, 1, 1) (its type is date)"),
    ("node_id", "7", "7 (its type is int)"),
    ("strategy", "['push']", "['push'] (its type is list)"),
    ("advertise", "[]", "[] (its type is list)"),
    ("join", "7946", "7946 (its type is int)"),
    ("join", "[7946]", "[7946] (7946: its type is int)"),
    ("tags", "[1]", "[1] (its type is int)"),
    ("tags", "{k = 1}", "{'k': 1} (1 is not printable text)"),
    ("tags", '{"k=l" = "v"}', "{'k=l': 'v'} ('k=l' is not a valid tag name)"),
]


@pytest.mark.parametrize(("name", "literal", "got"), BAD_TYPES)
def test_values_in_a_file_must_have_the_right_type(tmp_path: Path, name: str, literal: str, got: str) -> None:
    file = toml(tmp_path, f"{name} = {literal}")
    [line] = problems(file=file)
    assert line.startswith(f"{name} (file {file}): got ")
    assert got in line
    assert line.endswith(f", expected {SETTINGS[name].rule.allowed}; change or remove {name} in {file}")


@pytest.mark.parametrize(
    ("arguments", "got"),
    [
        ({"max_watchers": -1}, "max_watchers (argument): got -1, "),
        ({"max_watchers": True}, "max_watchers (argument): got True (its type is bool), "),
        ({"gossip_interval": float("nan")}, "gossip_interval (argument): got nan, "),
        ({"join": 1}, "join (argument): got 1 (its type is int), "),
        ({"tags": None}, "tags (argument): got None (its type is NoneType), "),
        ({"strategy": "none"}, "strategy (argument): got 'none', "),
        ({"profile": "moon"}, "profile (argument): got 'moon', "),
        ({"profile": []}, "profile (argument): got [] (its type is list), "),
    ],
)
def test_the_constructor_validates_like_load(arguments: dict[str, Any], got: str) -> None:
    [name] = arguments
    with pytest.raises(ConfigError) as caught:
        Config(**arguments)
    assert str(caught.value) == f"{got}expected {SETTINGS[name].rule.allowed}; change or omit {name}"


def test_choices_are_converted_to_enum_members() -> None:
    config = Config(strategy="push", selector="round-robin")  # type: ignore[arg-type]  # words are taken too
    assert config.strategy is Strategy.PUSH
    assert config.selector is SelectorKind.ROUND_ROBIN


def test_problems_from_all_sources_are_reported_together_one_per_line(tmp_path: Path) -> None:
    file = toml(tmp_path, 'max_watchers = -1\nzonne = "a"\npeer_listen = "0.0.0.0:7946"\ninsecure = "on"')
    lines = problems({"log_level": "loud", "join": ("x",)}, {"GOSSIP_MAX_WATCHERS": "many", "GOSSIP_TAG": "k=v"}, file)
    assert [line.partition(":")[0] for line in lines] == [
        f"max_watchers (file {file})",
        f"'zonne' (file {file})",
        "max_watchers (environment GOSSIP_MAX_WATCHERS)",
        "GOSSIP_TAG (environment)",
        "log_level (flag --log-level)",
        "join (flag --join)",
    ]
    assert lines[4].endswith("change or omit --log-level")


def test_the_constructor_reports_all_problems_together() -> None:
    with pytest.raises(ConfigError) as caught:
        Config(max_watchers=-1, cluster="", peer_listen="nowhere", tags={"k": "v" * 9000})
    starts = [line.partition(" ")[0] for line in str(caught.value).split("\n")]
    assert starts == ["cluster", "peer_listen", "max_watchers", "tags"]


def test_a_bad_value_is_rejected_even_where_another_overrides_it(tmp_path: Path) -> None:
    [line] = problems({"gossip_interval": 3}, file=toml(tmp_path, "gossip_interval = 10000"))
    assert "got 10000" in line


@pytest.mark.parametrize(
    ("key", "meant"),
    [
        ("max_watcher", "max_watchers"),
        ("gossip-interval", "gossip_interval"),
        ("tag", "tags"),
        ("Strategy", "strategy"),
    ],
)
def test_an_unknown_key_is_rejected_with_the_nearest_setting(tmp_path: Path, key: str, meant: str) -> None:
    [line] = problems(file=toml(tmp_path, f"{key} = 3"))
    assert line.startswith(f"'{key}' (file ")
    assert f"(see docs/configuration.md, and CHANGELOG.md for removed ones); did you mean {meant}? " in line


def test_an_unknown_key_without_a_close_match_gets_no_suggestion(tmp_path: Path) -> None:
    [line] = problems(file=toml(tmp_path, '"\\n\\u001b" = 3'))
    assert line.startswith(r"'\n\x1b' (file ")
    assert "did you mean" not in line
    assert line.endswith("; correct or remove it")


@pytest.mark.parametrize(("typo", "meant"), [("BATCHAFTER", "BATCH_AFTER"), ("ADRESS", "ADDRESS")])
def test_a_misspelt_client_variable_gets_the_right_suggestion(typo, meant):
    [line] = problems(environ={f"GOSSIP_{typo}": "0"})
    assert f"did you mean GOSSIP_{meant}?" in line


def test_an_unknown_variable_is_rejected_without_showing_its_value() -> None:
    [line] = problems(environ={"GOSSIP_MAX_WATCHER": "secret", "HOME": "x", "gossip_x": "y", "MY_GOSSIP_X": "z"})
    assert line.startswith("GOSSIP_MAX_WATCHER (environment): unknown setting")
    assert line.endswith("did you mean GOSSIP_MAX_WATCHERS? correct or unset GOSSIP_MAX_WATCHER")
    assert "secret" not in line
    [line] = problems(environ={"GOSSIP_\nX": ""})
    assert line.startswith("GOSSIP_ X (environment)")


SERVICE_LINKS = {
    "GOSSIP_SERVICE_HOST": "10.0.0.1",
    "GOSSIP_SERVICE_PORT": "7946",
    "GOSSIP_SERVICE_PORT_PEERS": "7946",
    "GOSSIP_PORT": "tcp://10.0.0.1:7946",
    "GOSSIP_PORT_7946_TCP": "tcp://10.0.0.1:7946",
    "GOSSIP_PORT_7946_TCP_PROTO": "tcp",
    "GOSSIP_PORT_7946_TCP_PORT": "7946",
    "GOSSIP_PORT_7946_TCP_ADDR": "10.0.0.1",
    "GOSSIP_CLIENTS_SERVICE_HOST": "10.0.0.2",
    "GOSSIP_CLIENTS_PORT": "udp://10.0.0.2:53",
    "GOSSIP_NAME": "/web/gossip",
    "GOSSIP_ENV_PATH": "/bin",
}


def test_variables_that_kubernetes_and_docker_set_for_a_service_named_gossip_are_ignored() -> None:
    result = loaded(environ={**SERVICE_LINKS, "GOSSIP_MAX_WATCHERS": "5"})
    assert result.config.max_watchers == 5
    assert result.ignored == tuple(sorted(SERVICE_LINKS))


@pytest.mark.parametrize("name", ["GOSSIP_PORT", "GOSSIP_CLIENT_PORT", "GOSSIP_NAME"])
def test_a_variable_that_only_resembles_a_service_link_is_rejected(name: str) -> None:
    [line] = problems(environ={name: "7946"})
    assert "unknown setting" in line


def test_a_tilde_is_the_home_directory_wherever_a_path_comes_from(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    path = str(tmp_path / "x")
    file = toml(tmp_path, 'data_dir = "~/x"')
    assert loaded({"data_dir": "~/x"}).config.data_dir == path
    assert loaded(environ={"GOSSIP_DATA_DIR": "~/x"}).config.data_dir == path
    assert loaded(file=file).config.data_dir == path
    assert loaded(file="~/node.toml").config.data_dir == path
    assert loaded(environ={"GOSSIP_CONFIG": "~/node.toml"}).config.data_dir == path
    assert Config(data_dir="~").data_dir == str(tmp_path)


def test_a_path_is_kept_as_an_absolute_one(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.chdir(tmp_path)
    assert Config(data_dir="x/y").data_dir == str(tmp_path / "x" / "y")
    assert Config(data_dir="./~").data_dir == str(tmp_path / "~")


def test_the_home_directory_of_an_unknown_user_is_rejected() -> None:
    [line] = problems({"data_dir": "~nobody-of-that-name/x"})
    assert "no home directory is known for ~nobody-of-that-name" in line
    [line] = problems(file="~nobody-of-that-name/x")
    assert "no home directory is known for ~nobody-of-that-name" in line


def test_a_node_ignores_the_variables_of_clients() -> None:
    tls = {f"GOSSIP_TLS_{name}" for name in ("CA", "CERT", "KEY", "NAME")}
    assert set(OTHER_VARIABLES) == {"GOSSIP_CONFIG", "GOSSIP_ADDRESS", "GOSSIP_TOKEN", "GOSSIP_TOKEN_FILE", *tls}
    assert loaded(environ={"GOSSIP_ADDRESS": "x", "GOSSIP_CONFIG": "", "GOSSIP_BATCH_AFTER": "0"}) == loaded()


def test_an_invalid_value_is_not_also_reported_as_missing() -> None:
    [line] = problems({"peer_listen": "0.0.0.0:7946", "insecure": "on", "advertise": "nowhere:"})
    assert line.startswith("advertise (flag --advertise): got 'nowhere:' (the port must be a number")


# What a file can be beside TOML


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("number = 3\nzone = \n", ", line 2, column 8: is not valid TOML (Invalid value)"),
        ("number = 3\nnumber = 4\n", ", line 2, column 11: is not valid TOML (Cannot overwrite a value)"),
        ("a = 1\nb =\u00a03", ", line 2, column 4: is not valid TOML (Invalid value: found U+00A0 NO-BREAK SPACE)"),
        ("\u200ba = 1", ", line 1, column 1: is not valid TOML (Invalid statement: found U+200B ZERO WIDTH SPACE)"),
        ("a = \u201cb\u201d", ", line 1, column 5: is not valid TOML (Invalid value: found U+201C LEFT DOUBLE"),
        ("a = 1\nzone = [1,", ", line 2, column 11: is not valid TOML ("),
        ("number", ", line 1, column 7: is not valid TOML ("),
        ("number = " + "1" * 5000, ": is not valid TOML (Exceeds the limit"),
        ("number = " + "[" * 20000, ": is nested too deeply"),
        ("a." * 100 + "a = 1", ": is nested too deeply"),
        ("[" + '\'a\' . "b\\"".' * 100 + "a]", ": is nested too deeply"),
        ("tags = " + ("{" + "a." * 30 + "a = ") * 50 + "1" + "}" * 50, ": is nested too deeply"),
        ("join = " + "[" * 100 + "]" * 100, ": is nested too deeply"),
    ],
)
def test_a_file_that_is_not_toml_is_rejected_with_line_and_column(tmp_path: Path, text: str, said: str) -> None:
    file = toml(tmp_path, text)
    [line] = problems(file=file)
    assert line.startswith(f"{file}{said}")
    assert line.endswith("; fix it or use another file")


def test_a_file_that_cannot_be_read_is_rejected_with_the_reason(tmp_path: Path) -> None:
    [line] = problems(environ={"GOSSIP_CONFIG": str(tmp_path / "none.toml")})
    assert line.startswith(f"{tmp_path / 'none.toml'}: cannot be read (No such file or directory)")
    [line] = problems(file=tmp_path)
    assert "Is a directory" in line
    [line] = problems(file="a\0b")
    assert "null byte" in line
    latin = tmp_path / "latin.toml"
    latin.write_bytes(b'zone = "r\xe4ck"')
    [line] = problems(file=latin)
    assert line.startswith(f"{latin}: is not UTF-8 (line 1)")


def test_an_invalid_toml_file_does_not_stop_the_validation_of_other_sources(
    tmp_path: Path,
) -> None:
    lines = problems({"peer_listen": "0.0.0.0:1", "gossip_interval": 10000}, file=toml(tmp_path, "advertise = "))
    assert [line.partition(" ")[0] for line in lines] == [f"{tmp_path / 'node.toml'},", "gossip_interval"]


# What settings mean together


@pytest.mark.parametrize(
    ("peer", "client", "clash"),
    [
        ("127.0.0.1:7", "127.0.0.1:7", True),
        ("127.0.0.1:7", "0.0.0.0:7", True),
        ("0.0.0.0:7", "127.0.0.1:7", True),
        ("[::1]:7", "[0:0::1]:7", True),
        ("127.0.0.1:7", "127.0.0.2:7", False),
        ("127.0.0.1:7", "127.0.0.1:8", False),
        ("127.0.0.1:0", "127.0.0.1:0", False),
    ],
)
def test_peers_and_clients_cannot_share_a_port(peer: str, client: str, clash: bool) -> None:
    flags = {"peer_listen": peer, "client_listen": client, "advertise": "a:1", "insecure": "on"}
    if not clash:
        loaded(flags)
        return
    [line] = problems(flags)
    assert line.startswith(f"client_listen (flag --client-listen): '{client}' uses the same port as peer_listen")
    assert "uses the same port as peer_listen" in line
    assert "; set --client-listen" in line


def test_tags_may_take_as_many_bytes_as_the_limit_says() -> None:
    text = "x" * 8190
    assert Config(tags={"ä": text}).tags == {"ä": text}
    [line] = problems({"tags": (f"ä={text}x",)})
    assert line == "tags (flag --tag): got 8,193 bytes of names and values, expected at most 8,192; shorten them"


@pytest.mark.parametrize(
    ("settings", "peer", "client"),
    [
        ({}, "127.0.0.1:7946", "127.0.0.1:7947"),
        ({"peer_listen": "[::1]:0", "client_listen": "[::1]:0"}, "[::1]:1001", "[::1]:1002"),
        ({"advertise": "a:5"}, "a:5", "127.0.0.1:7947"),
        ({"peer_listen": "0.0.0.0:0", "advertise": "a:0"}, "a:1001", "127.0.0.1:7947"),
        ({"peer_listen": "[::]:0", "client_listen": "[::]:9", "advertise": "10.0.0.7"}, "10.0.0.7:1001", "10.0.0.7:9"),
        ({"peer_listen": "[::]:7", "advertise": "fd00::7"}, "[fd00::7]:1001", "127.0.0.1:7947"),
        ({"client_listen": "[::]:0"}, "127.0.0.1:7946", "127.0.0.1:1002"),
        ({"client_listen": "0.0.0.0:9", "advertise": "a:5"}, "a:5", "a:9"),
        ({"client_listen": "unix:/run/a.sock"}, "127.0.0.1:7946", ""),
        ({"client_listen": "unix:/run/a.sock", "advertise_client": "b:7"}, "127.0.0.1:7946", "b:7"),
        ({"client_listen": "0.0.0.0:9", "advertise_client": "b:7"}, "127.0.0.1:7946", "b:7"),
        ({"client_listen": "0.0.0.0:0", "advertise_client": "b:0"}, "127.0.0.1:7946", "b:1002"),
    ],
)
def test_advertised_addresses_are_derived_from_the_settings(settings: dict[str, Any], peer: str, client: str) -> None:
    config = Config(**settings, insecure="on")
    assert config.peer_address(1001) == peer
    assert config.client_address(1002) == client


@pytest.mark.parametrize("name", ["peer_listen", "client_listen"])
@pytest.mark.parametrize("address", ["0.0.0.0:7", "[::]:7", "10.0.0.1:7", "node.example:7"])
def test_a_public_listener_requires_a_key_or_insecure(name: str, address: str) -> None:
    [line] = problems({name: address})
    assert line.startswith(f"{name} (flag {SETTINGS[name].flag}): '{address}' is reachable from other machines")
    assert "gossip-grpc key new > cluster.key" in line
    assert "--cluster-key-file cluster.key" in line
    assert "--insecure" in line
    loaded({name: address, "cluster_key_file": "cluster.key"})
    loaded({name: address, "insecure": "on"})


@pytest.mark.parametrize("name", ["client_listen", "http_listen"])
def test_client_tls_can_be_off_only_on_loopback(name: str) -> None:
    secured = {"cluster_key_file": "cluster.key", "client_tls": "off", "peer_listen": "10.0.0.1:7"}
    loaded({**secured, name: "127.0.0.1:8"})
    [line] = problems({**secured, name: "0.0.0.0:8"})
    assert line.startswith("client_tls (flag --client-tls): got 'off'")


def test_certificates_secure_the_listener_that_they_are_for_and_no_other() -> None:
    own = together("peer_tls_cert")
    loaded({**own, "peer_listen": "0.0.0.0:7"})
    [line] = problems({**own, "client_listen": "0.0.0.0:7"})
    assert line.startswith("client_listen ")


def test_a_unix_socket_needs_no_certificates_and_rejects_them() -> None:
    loaded({"client_listen": "unix:/run/a.sock", "insecure": "on"})
    [line] = problems({**together("client_tls_cert"), "client_listen": "unix:/run/a.sock"})
    assert "is a Unix socket" in line


@pytest.mark.parametrize("missing", [name for group in TLS_SETTINGS.values() for name in group])
def test_the_tls_settings_of_a_listener_must_be_complete(missing: str) -> None:
    given = together(missing)
    del given[missing]
    [line] = problems(given)
    assert f"but not {missing}; TLS needs all of" in line
    assert line.endswith(f"set {SETTINGS[missing].flag} or GOSSIP_{missing.upper()} or {missing} in the TOML file")


def test_limits_reach_the_core() -> None:
    assert Config(max_data_bytes=5).limits == Limits(max_data_bytes=5)
    assert Config(max_records=7, max_watchers=8, max_data_bytes=9).limits == Limits(
        max_records=7, max_watchers=8, max_data_bytes=9
    )


def test_the_knobs_of_failure_detection_reach_the_core() -> None:
    assert Config().detector == DetectorSettings()
    assert Config(heartbeat_interval=5, reap_after=60).detector == DetectorSettings(
        heartbeat_interval=5.0, reap_after=60.0
    )


# Profiles


def test_the_profile_lan_is_what_the_core_does_by_default() -> None:
    core = EngineSettings()
    for name, value in PROFILES["lan"].items():
        assert getattr(core if hasattr(core, name) else core.detector, name) == value


@pytest.mark.parametrize("profile", PROFILES)
def test_a_profile_sets_its_settings_together(profile: Any) -> None:
    config = Config(profile=profile)
    assert {name: getattr(config, name) for name in PROFILES["lan"]} == PROFILES[profile]


def test_an_explicit_value_overrides_the_profile_even_if_it_equals_the_default() -> None:
    default = Config().gossip_interval
    config = Config(profile="wan", gossip_interval=default)
    assert config.gossip_interval == default != PROFILES["wan"]["gossip_interval"]
    assert config.acceptable_pause == PROFILES["wan"]["acceptable_pause"]


def test_sources_name_the_profile_for_the_values_it_sets(tmp_path: Path) -> None:
    file = toml(tmp_path, 'profile = "wan"\nheartbeat_interval = 0.5')
    result = loaded(environ={"GOSSIP_GOSSIP_INTERVAL": "3"}, file=file)
    assert (result.config.heartbeat_interval, result.sources["heartbeat_interval"]) == (0.5, f"file {file}")
    source = "environment GOSSIP_GOSSIP_INTERVAL"
    assert (result.config.gossip_interval, result.sources["gossip_interval"]) == (3.0, source)
    assert (result.config.acceptable_pause, result.sources["acceptable_pause"]) == (8.0, "profile wan")
    assert result.config.tombstone_retention == result.config.reap_after == 35 * 86_400
    assert result.sources["event_retention"] == "default"
    assert loaded(flags={"profile": "lan"}).sources["acceptable_pause"] == "profile lan"
    assert loaded().sources["acceptable_pause"] == "default"


def test_the_largest_record_allowed_fits_into_a_message_beside_a_full_chunk() -> None:
    largest = SETTINGS["max_value_bytes"].rule
    assert isinstance(largest, Number)
    delta = peer_pb2.Delta()
    delta.origins.add(node_id="x" * 128, generation=2**64 - 1)
    wide = {"origin": 0, "sequence": 2**64 - 1, "clock": 2**62, "key": "x" * MAX_WIRE_KEY_BYTES}
    delta.registers.add(**wide, data=b"x" * int(largest.high))
    # What is left is for two digests of 2,000 members of names with 128 characters.
    assert delta.ByteSize() + Limits().chunk_bytes + 2 * 2000 * 160 < 4 * 1024 * 1024


# Documentation


@pytest.mark.parametrize("name", SETTINGS)
def test_every_setting_has_help_and_a_trade_off(name: str) -> None:
    setting = SETTINGS[name]
    assert re.fullmatch(r"[A-Z].*\.", setting.help)
    assert re.fullmatch(r"([A-Za-z].*\.)?", setting.trade_off)
    if isinstance(setting.rule, Number):
        assert "Too low:" in setting.trade_off
        assert "Too high:" in setting.trade_off
    assert setting.flag in ("", "--tag", f"--{name.replace('_', '-')}")


PAGE = Path(__file__).parents[3] / "docs" / "configuration.md"


def test_the_documentation_names_every_setting_once() -> None:
    assert re.findall(r'<a id="(\w+)">', PAGE.read_text()) == list(SETTINGS)


def test_the_examples_of_the_documentation_load(tmp_path: Path) -> None:
    text = PAGE.read_text()
    [example] = re.findall(r"```toml\n(.*?)```", text, re.DOTALL)
    variables = dict(re.findall(r"`(GOSSIP_[A-Z]+)=([^`]+)`", text))
    result = loaded(file=toml(tmp_path, example))
    assert {name for name, source in result.sources.items() if source != "default"} == set(tomllib.loads(example))
    assert loaded(environ=variables).config.tags == {"role": "cache", "a": "b"}


def test_the_chart_knows_the_settings() -> None:
    made = runpy.run_path(str(Path(__file__).parents[3] / "deploy" / "manifests.py"))["chart_files"]()
    assert {path: path.read_text() for path in made} == made, "run `make manifests`"


def test_a_deployment_default_yields_to_other_sources_and_may_be_unknown(tmp_path: Path) -> None:
    environ = {"DEFAULT_GOSSIP_ZONE": "a", "DEFAULT_GOSSIP_FUTURE_SETTING": "on"}
    (file := tmp_path / "node.toml").write_text('zone = "b"')
    sources = [(environ, None), (environ, file), (environ | {"GOSSIP_ZONE": "c"}, None)]
    zones = [load(flags={}, environ=given, file=path).config.zone for given, path in sources]
    assert zones == ["a", "b", "c"]


LISTS = {
    "join": ("a:1", "b:2", "c:3"),
    "initial_voters": ("a", "b", "c"),
    "conditional_prefixes": ("shop/", "locks/", "job:"),
    "history_prefixes": ("users/", "flags/", "job:"),
    "http_origins": ("https://a.example", "https://b.example", "http://c.example:80"),
}


@pytest.mark.parametrize("name", LISTS)
def test_every_list_takes_the_documented_spellings(tmp_path: Path, name: str) -> None:
    defaults = Config()
    assert {each for each in SETTINGS if isinstance(getattr(defaults, each), tuple)} <= LISTS.keys()
    items = LISTS[name]
    texts = [separator.join(items) for separator in (",", ", ", " ", ";", "; ", "\n", "\t")]
    texts += [f'"{texts[0]}"', f"'{texts[2]}'", "{} {},{}".format(*items), "{},{};{};".format(*items)]
    needed = {"http_listen": "127.0.0.1:1"}  # or a list has no effect
    results = [loaded(needed, environ={f"GOSSIP_{name.upper()}": text}) for text in texts]
    results += [loaded(needed, file=toml(tmp_path, f"{name} = {json.dumps(given)}")) for given in (items, *texts)]
    if SETTINGS[name].flag:
        results += [loaded({**needed, name: flags}) for flags in (items, *((text,) for text in texts))]
    assert {(getattr(each.config, name), each.warnings) for each in results} in ({(items, ())}, {(texts[0], ())})


@pytest.mark.parametrize("given", ['["my flags/"]', '"my flags/"'])
def test_a_prefix_with_a_space_stays_one_and_gets_a_warning(tmp_path: Path, given: str) -> None:
    result = loaded(file=toml(tmp_path, f"history_prefixes = {given}"))
    assert (result.config.history_prefixes, "as one prefix" in result.warnings[0]) == (("my flags/",), True)


@pytest.mark.parametrize("name", ["history_prefixes", "conditional_prefixes"])
def test_an_item_of_a_list_is_not_split_into_other_prefixes(tmp_path: Path, name: str) -> None:
    with pytest.raises(ConfigError, match="'a,b/' has a comma"):
        loaded(file=toml(tmp_path, f'{name} = ["flags/", "a,b/"]'))


@pytest.mark.parametrize("name", ["access_file", "cluster_key_file", "client_tls_ca"])
def test_an_empty_flag_does_not_start_a_node_without_its_file(name: str) -> None:
    with pytest.raises(ConfigError, match=rf"{name} \(flag --[a-z-]+\): it is empty"):
        loaded({name: ""})


@pytest.mark.parametrize("prefix", ["Acme Inc. users/", "tenant;7/"])
def test_a_quoted_prefix_among_others_stays_one(prefix: str) -> None:
    text = f'flags/, "{prefix}"'
    for result in loaded(environ={"GOSSIP_HISTORY_PREFIXES": text}), loaded({"history_prefixes": (text,)}):
        assert result.config.history_prefixes == ("flags/", prefix)


@pytest.mark.parametrize(
    "guard",
    [
        {"access_file": "access.toml"},
        {"client_listen": "unix:/run/a.sock"},
        {"client_tls_ca": "ca", "client_tls_cert": "cert", "client_tls_key": "key"},
    ],
)
def test_restricted_clients_need_a_secured_peer_port(guard) -> None:
    with pytest.raises(
        ConfigError, match=rf"^{next(iter(guard))} .* through the peer port.*--cluster-key-file.*--insecure$"
    ):
        Config(**guard)
    peer_tls = {"peer_tls_cert": "cert", "peer_tls_key": "key", "peer_tls_ca": "ca", "peer_tls_name": "nodes"}
    for remedy in {"cluster_key_file": "key"}, peer_tls, {"insecure": "on"}:
        Config(**guard, **remedy)


def test_a_member_cannot_be_reaped_before_all_nodes_have_heard_of_its_death():
    assert Config(reap_after=30, gossip_interval=10).reap_after == 30
    assert Config(reap_after=1.2, gossip_interval=0.4).reap_after == 1.2
    with pytest.raises(ConfigError, match=r"reap_after .*: got 29s, expected at least 30s"):
        Config(reap_after=29, gossip_interval=10)


def test_a_removed_setting_in_python_points_to_the_changelog():
    with pytest.raises(TypeError, match=r"CHANGELOG\.md.*strict_conditions"):
        Config(strict_conditions="on")
