"""The words that people write mean the same wherever they stand."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click
import pytest

from gossip_grpc.cli.entry_fields import parse_item
from gossip_grpc.cli.parameter_types import DURATION, CaseInsensitiveChoice, split_list_option
from gossip_grpc.common import parsing
from gossip_grpc.errors import ConfigError
from gossip_grpc.gen.gossip.v1 import kv_pb2
from gossip_grpc.node.discovery import definitions
from gossip_grpc.node.web.requests import from_json
from gossip_grpc.process.config import load


def setting(name: str, text: str, place: str, folder: Path) -> Any:
    """The value of a setting that is given as text in a place."""
    flags: dict[str, object] = {name: text} if place == "flag" else {}
    environ = {f"GOSSIP_{name.upper()}": text} if place == "environment" else {}
    file = folder / "node.toml"
    file.write_text(f"{name} = {json.dumps(text)}" if place == "file" else "")
    return getattr(load(flags=flags, environ=environ, file=file).config, name)


def check_interval(text: str, folder: Path) -> Any:
    file = folder / "services.toml"
    file.write_text(f'[[service]]\nname = "db"\nport = 1\ncheck = {{interval = {json.dumps(text)}, target = "tcp://"}}')
    [definition] = definitions.read_services(str(file), "127.0.0.1")
    return definition.checks[0].check.interval.ToTimedelta().total_seconds()


def request(field: str, text: str) -> Any:
    return getattr(
        from_json(kv_pb2.KeyValueServicePutRequest, json.dumps({field: text}).encode(), is_strict=True), field
    )


class Refusal(str):
    """What the error says."""

    __slots__ = ()


PLACES = ("flag", "environment", "file")

TIMES: dict[str, Callable[[str, Path], Any]] = {
    **{place: lambda text, path, place=place: setting("gossip_interval", text, place, path) for place in PLACES},
    "services file": check_interval,
    "option": lambda text, _: DURATION.convert(text, None, None),
    "load": lambda text, _: parse_item({"key": "a", "value": "", "ttl": text}).ttl,
    "request": lambda text, _: request("ttl", text).ToMilliseconds() / 1000,
}
SWITCHES: dict[str, Callable[[str, Path], Any]] = {
    **{place: lambda text, path, place=place: setting("insecure", text, place, path) == "on" for place in PLACES},
    "load": lambda text, _: parse_item({"key": "a", "value": "", "node_bound": text}).node_bound,
    "request": lambda text, _: request("node_bound", text),
}
CHOICES: dict[str, Callable[[str, Path], Any]] = {
    **{place: lambda text, path, place=place: setting("log_format", text, place, path) for place in PLACES},
    "option": lambda text, _: CaseInsensitiveChoice(["table", "json"]).convert(text, None, None),
}
LISTS: dict[str, Callable[[str, Path], Any]] = {
    **{place: lambda text, path, place=place: setting("join", text, place, path) for place in PLACES},
    "option": lambda text, _: tuple(map(parsing.normalize_address, split_list_option(None, None, (text,)))),  # type: ignore[arg-type]  # unused
}

TABLE: list[tuple[dict[str, Callable[[str, Path], Any]], dict[str, Any]]] = [
    (
        TIMES,
        {
            **dict.fromkeys(["5s", "5 s", "5S", " 5 ", "'5s'", "5sec", "5 seconds", "5000ms", "5.000s"], 5.0),
            **dict.fromkeys(["5m", "5min", "300", "4m60s", "5 minutes"], 300.0),
            "1h": 3600.0,
            "59m 60s": 3600.0,
            "0,5": Refusal("0.5s or 5s"),
            "1.500": 1.5,
            "1.500m": 90.0,
            "5M": Refusal("5 minutes or 5 months"),
            "5 apples": Refusal("such as 500ms, 30s, 5m, 12h, 7d or 1h30m"),
            "1h30": Refusal("such as 500ms, 30s, 5m, 12h, 7d or 1h30m"),
            "PT5S": Refusal("such as 500ms, 30s, 5m, 12h, 7d or 1h30m"),
        },
    ),
    (
        SWITCHES,
        {
            **dict.fromkeys(["on", "ON", "true", "True", "yes", "1", '"on"'], True),
            **dict.fromkeys(["off", "false", "No", "0"], False),
        },
    ),
    (CHOICES, dict.fromkeys(["json", "JSON", " Json\r", '"json"'], "json")),
    (
        LISTS,
        {
            **dict.fromkeys(
                ["a:1,b:2", "a:1, b:2", "a:1 b:2", "a:1;b:2", "a:1\nb:2", "http://a:1/,b:2,", '"a:1","b:2"'],
                ("a:1", "b:2"),
            ),
            "[::1]:7946": ("[::1]:7946",),
        },
    ),
]
CASES = [
    pytest.param(read, text, wanted, id=f"{place}: {text!r}")
    for places, spellings in TABLE
    for place, read in places.items()
    for text, wanted in spellings.items()
]


@pytest.mark.parametrize(("read", "text", "wanted"), CASES)
def test_a_value_is_parsed_the_same_way_everywhere(
    tmp_path: Path, read: Callable[[str, Path], Any], text: str, wanted: Any
) -> None:
    if not isinstance(wanted, Refusal):
        assert read(text, tmp_path) == wanted
        return
    with pytest.raises((ConfigError, ValueError, click.BadParameter)) as refused:
        read(text, tmp_path)
    assert wanted in str(refused.value)


@pytest.mark.parametrize(
    ("text", "wanted"),
    [
        ("65536", 65536),
        ("64KiB", 65536),
        ("64 kib", 65536),
        ("64KB", "64000 or 65536 bytes"),
        ("20.000", "20 or 20000"),
    ],
)
def test_an_ambiguous_size_is_rejected_with_both_readings(text: str, wanted: int | str) -> None:
    if isinstance(wanted, int):
        assert parsing.parse_size(text) == wanted
        return
    with pytest.raises(ValueError, match=wanted):
        parsing.parse_size(text)


@pytest.mark.parametrize("name", ["data_dir", "cluster_key_file", "zone", "node_id", "tags"])
def test_quotes_from_a_docker_env_file_are_stripped(name: str) -> None:
    text = {"zone": "eu", "node_id": "n1", "tags": "role=cache"}.get(name, "/x")
    plain, quoted = (
        load(flags={}, environ={f"GOSSIP_{name.upper()}": given}, file=None).config for given in (text, f'"{text}"')
    )
    assert getattr(quoted, name) == getattr(plain, name)


@pytest.mark.parametrize(
    ("name", "given", "value", "warning"),
    [
        ("tombstone_retention", "604.800", 604.8, "is read as 604.8 seconds, not 604800"),
        ("tombstone_retention", "604.800s", 604.8, ""),
        ("heartbeat_interval", "1.250", 1.25, ""),  # 1250 s is above its limit
        ("tags", "a=b c=d", {"a": "b c=d"}, "For several tags, give each separately"),
        ("tags", 'dsn=host=db port=5432,etag="abc"', {"dsn": "host=db port=5432", "etag": '"abc"'}, ""),
        ("tags", '{"selector": "app=web,tier=db"}', {"selector": "app=web,tier=db"}, ""),
    ],
)
def test_a_setting_that_looks_like_a_mistake_gets_a_warning(name: str, given: str, value: object, warning: str) -> None:
    loaded = load(flags={}, environ={f"GOSSIP_{name.upper()}": given}, file=None)
    assert getattr(loaded.config, name) == value
    assert [warning in each for each in loaded.warnings] == ([True] if warning else [])


@pytest.mark.parametrize("path", ['"/data"', "$HOME/data"])
def test_a_misnamed_data_directory_stays_in_use(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, path: str) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / path).mkdir(parents=True)
    loaded = load(flags={}, environ={"GOSSIP_DATA_DIR": path}, file=None)
    assert loaded.config.data_dir == str(tmp_path / path)
    assert "is read literally" in loaded.warnings[0]
