"""The static part of the public API: Python names, commands, settings, exit codes, log events and chart values."""

import annotationlib
import dataclasses
import inspect
import json
import re
from collections.abc import Iterator, Mapping
from enum import Enum
from importlib import import_module
from pathlib import Path
from typing import Any

import click
import yaml

from gossip_grpc import AsyncClient, BlockingNode, Client, Config, GossipError, Node
from gossip_grpc.cli.root import root
from gossip_grpc.errors import Reason
from gossip_grpc.node.daemon.process import Exit
from gossip_grpc.process.config.loading import HANDLER_VARIABLES, LIMITER_VARIABLES, OTHER_VARIABLES
from gossip_grpc.process.config.node_settings import PREFIX, PROFILES, SETTINGS, defaults
from gossip_grpc.process.config.rules import Choice

MODULES: dict[str, list[str]] = {
    "gossip_grpc": [],
    "gossip_grpc.client": [],
    "gossip_grpc.ring": ["Ring"],
    "gossip_grpc.testing": ["cluster"],
}
"""The public modules, with their public names if `__all__` does not list them."""

INNER = {"run", "stream", "started", "storage", "health", "request_stop", "load", "files", "renew_after"}
"""Methods and attributes that are internal to the package, and not documented."""

RECEIVED = {"AsyncRegistration", "AsyncResultStream", "Registration", "ResultStream"}
"""Classes that applications receive but never construct. The same applies to exceptions."""


def declared(tree: Path) -> Iterator[str]:
    """All facts that need no running node, of the checkout in this folder."""
    yield from _python()
    yield from _command("gossip-grpc", root, None)
    yield from _settings()
    yield from (f"python GossipError.reason = '{reason}'" for reason in Reason)
    yield from (f"exit code {code.value} of a node: {code.name.lower()}" for code in Exit)
    yield from _log(tree)
    yield from _chart(tree / "deploy" / "helm" / "gossip-grpc")


# Python


def _python() -> Iterator[str]:
    public: dict[str, Any] = {}
    for module, names in MODULES.items():
        found = import_module(module)
        for name in names or found.__all__:
            yield f"python from {module} import {name}"
            public[name] = getattr(found, name)
    node, address = Config(node_id="a"), "127.0.0.1:1"  # never contacted
    made = [Client(address), AsyncClient(address), Node(node), BlockingNode(node), GossipError("")]
    objects = {type(one).__name__: one for one in made}
    for name, thing in public.items():
        if not inspect.isclass(thing):
            yield from [_signature(name, thing)] if callable(thing) else []
        elif issubclass(thing, Enum):
            yield from (f"python {name}.{member.name} = {member.value!r}" for member in thing)
        elif issubclass(thing, Exception):
            yield from (
                f"python {name} is a {base.__name__}" for base in thing.__mro__[1:] if issubclass(base, Exception)
            )
            yield from _members(name, objects[name], public) if name in objects else ()
        elif thing is not Config:  # the settings have facts of their own
            yield from [_signature(name, thing)] if name not in RECEIVED else []
            yield from _members(name, objects.get(name, thing), public)


def _annotations(thing: Any) -> dict[str, str]:
    """The annotations as the source spells them."""
    return annotationlib.get_annotations(thing, format=annotationlib.Format.STRING)


def _field_types(kind: type) -> dict[str, str]:
    return {name: text for base in kind.__mro__[::-1] for name, text in _annotations(base).items()}


def _members(owner: str, thing: Any, public: Mapping[str, Any]) -> Iterator[str]:
    """The attributes and methods of a class or an object, including those of its method groups."""
    kind = thing if inspect.isclass(thing) else type(thing)
    types = _field_types(kind)
    foreign = {name for base in kind.__mro__ if not base.__module__.startswith("gossip_grpc") for name in dir(base)}
    for name in sorted({*dir(thing), *types} - foreign - INNER):
        if name.startswith("_"):
            continue
        if isinstance(member := inspect.getattr_static(thing, name, None), property):
            yield f"python {owner}.{name}: {_annotations(member.fget)['return']}"
        elif callable(value := getattr(thing, name, None)):
            yield _signature(f"{owner}.{name}", value)
        elif name in types:
            yield f"python {owner}.{name}: {types[name]}"
        elif hasattr(value, "stream"):
            yield from _members(f"{owner}.{name}", value, public)
        elif type(value).__name__ in public or not type(value).__module__.startswith("gossip_grpc"):
            yield f"python {owner}.{name}"


def _signature(name: str, function: Any) -> str:
    """A function's signature. The fields of a dataclass are guaranteed by name, not by position."""
    parameters = []
    for one in inspect.signature(function).parameters.values():
        default = one.default.value if isinstance(one.default, Enum) else one.default
        if default is not one.empty and not isinstance(default, str | int | float | tuple | None):
            default = ...
        kind = one.KEYWORD_ONLY if dataclasses.is_dataclass(function) else one.kind
        parameters += [one.replace(annotation=one.empty, default=default, kind=kind)] if one.name != "self" else []
    result = "" if inspect.isclass(function) else _annotations(inspect.unwrap(function)).get("return", "")
    result = re.sub(r"^ClientCall\[(.*)\]$", r"\1", result)
    return f"python {name}{inspect.Signature(parameters)}{f' -> {result}' if result else ''}"


# The command line


def _command(path: str, command: click.Command, above: click.Context | None) -> Iterator[str]:
    context = click.Context(command, info_name=path, parent=above)
    parameters = {one.name: one for one in command.get_params(context) if "--help" not in one.opts}
    yield f"command {path}"
    for shared in (root, root.get_command(context, "node")):
        assert shared is not None
        its = {one.name for one in shared.params} - {"version"}
        if command is not shared and its <= parameters.keys():
            yield f"command {path}, with the options of {'all commands' if shared is root else 'gossip-grpc node'}"
            parameters = {name: one for name, one in parameters.items() if name not in its}
    arguments = [one for one in parameters.values() if isinstance(one, click.Argument)]
    for one in parameters.values():
        if isinstance(one, click.Option):
            names, value, repeated = [*one.opts, *one.secondary_opts], "" if one.is_flag else " VALUE", one.multiple
        else:
            names, value, repeated = [f"argument {arguments.index(one) + 1}"], "", one.nargs == -1  # type: ignore[arg-type]
        choices = one.type.choices if isinstance(one.type, click.Choice) else ()
        for name in names:
            yield from (f"command {path} {name}{text}" for text in [f" {choice}" for choice in choices] or [value])
            yield from [f"command {path} {name} may be repeated"] if repeated else []
            yield from [f"command {path} {name}"] if value and getattr(one, "flag_value", None) == "on" else []
        yield from [f"command {path} needs {names[0]}"] if one.required else []
    if isinstance(command, click.Group):
        for name in command.list_commands(context):
            below = command.get_command(context, name)
            assert below is not None
            yield from _command(f"{path} {name}", below, context)


# Settings, the log, the chart


def _settings() -> Iterator[str]:
    types, values = _field_types(Config), defaults()
    for name, setting in SETTINGS.items():
        yield f"variable {PREFIX}{name.upper()}"
        words = setting.rule.words if isinstance(setting.rule, Choice) else ()
        yield f"setting {name}: {'word' if words else types[name]} = {json.dumps(values[name])}"
        yield from (f"setting {name}: {word}" for word in words)
        yield from (f"setting {name} with profile {kind} = {of[name]}" for kind, of in PROFILES.items() if name in of)
    yield from (f"variable {name}" for name in (*OTHER_VARIABLES, *LIMITER_VARIABLES, *HANDLER_VARIABLES))


def _log(tree: Path) -> Iterator[str]:
    """The log events, or parts of them, that the operator pages mention."""
    texts = "\n".join(
        text
        for path in sorted((tree / "gossip_grpc").rglob("*.py"))
        for text in re.findall(r'"([^"\n]+)"', path.read_text(encoding="utf-8"))
    )
    pages = "".join(
        (tree / "docs" / page).read_text(encoding="utf-8")
        for page in (
            "log-events.md",
            "operations.md",
            "security.md",
            "alerts.md",
            "monitoring.md",
            "storage.md",
        )
    )
    named = {" ".join(words.split()) for words in re.findall(r"`([a-z]+\s[a-z;\s]+)`", pages)}
    yield from (f"log {words}" for words in named if words in texts)


def _chart(chart: Path) -> Iterator[str]:
    schema = json.loads((chart / "values.schema.json").read_text(encoding="utf-8"))
    return _values("", schema, yaml.safe_load((chart / "values.yaml").read_text(encoding="utf-8")))


def _values(path: str, schema: Mapping[str, Any], value: Any) -> Iterator[str]:
    if "properties" in schema:
        for name, inner in schema["properties"].items():
            yield from _values(f"{path}.{name}".lstrip("."), inner, (value or {}).get(name))
    else:
        kind = " or ".join([schema["type"]] if isinstance(schema.get("type"), str) else schema.get("type", ["value"]))
        yield f"chart {path}: {kind}{'' if value is None else f' = {json.dumps(value)}'}"
        yield from (f"chart {path}: {word}" for word in schema.get("enum", ()))
