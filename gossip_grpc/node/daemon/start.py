"""Starts a node from command-line arguments, or reports why it cannot start.

Imported modules stay in memory for the life of the node. So ordinary flags are parsed here without click, which is
loaded only for help and usage errors.
"""

import os
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, get_args

from gossip_grpc.common import input_files, parsing, paths
from gossip_grpc.errors import ConfigError
from gossip_grpc.node.daemon.signals import capture_signals
from gossip_grpc.process.config import load
from gossip_grpc.process.config.loading import check_default_directory
from gossip_grpc.process.config.node_settings import SETTINGS, Switch, defaults
from gossip_grpc.process.config.rules import AddressList, Choice, NameList, PrefixList, Tags, expand_home
lazy from gossip_grpc.node.daemon.process import run
lazy from gossip_grpc.process.runtime import logs

CONFIG_ERROR_EXIT_CODE = 2
"""The exit code for an invalid configuration."""


def is_switch(name: str) -> bool:
    """Whether a setting's flag is boolean, and means "on" without a value."""
    rule = SETTINGS[name].rule
    return isinstance(rule, Choice) and rule.words == get_args(Switch)


def takes_value(name: str) -> bool:
    """Whether a setting's flag accepts a value. A boolean flag needs one only if its default is on."""
    return not is_switch(name) or defaults()[name] == "on"


def is_repeatable(name: str) -> bool:
    """Whether a setting's flag can be repeated to build a list."""
    return isinstance(SETTINGS[name].rule, AddressList | NameList | PrefixList | Tags)


def read_flags(args: Sequence[str]) -> tuple[dict[str, Any], bool]:
    """Return the flag values by setting ("file" for `--config`), and whether every argument was recognized."""
    names = {setting.flag: name for name, setting in SETTINGS.items() if setting.flag} | {"--config": "file"}
    flags: dict[str, Any] = {}
    is_complete = True
    rest = list(args)
    while rest:
        flag, equals, value = rest.pop(0).partition("=")
        name = names.get(flag, "")
        wants_value = name == "file" or (name in SETTINGS and takes_value(name))
        if wants_value and (equals or (rest and not rest[0].startswith("-"))):
            value = value if equals else rest.pop(0)
            flags[name] = (*flags.get(name, ()), value) if name in SETTINGS and is_repeatable(name) else value
        elif name in SETTINGS and is_switch(name) and not equals:
            flags[name] = "on"
        else:
            is_complete = False
    return flags, is_complete


def start(file: str | None = None, **flags: object) -> int:
    """Run a node until it is stopped, and return the exit code."""
    read = partial(load, flags=flags, environ=os.environ, file=file, is_daemon=True)
    try:
        check_default_directory(loaded := read())
    except ConfigError as error:
        return report_config_errors(str(error), log_format({**flags, "file": file}))
    # This imports gRPC, which is slow, so validate the configuration first.
    return run(loaded, read, capture_signals())


def report_config_errors(errors: str, form: str) -> int:
    """Print one line for each configuration error in the given log format, and return the exit code."""
    for line in errors.splitlines():
        print(logs.format_start_error(line, form), file=sys.stderr)  # noqa: T201  logging is not set up yet
    return CONFIG_ERROR_EXIT_CODE


def log_format(flags: Mapping[str, Any]) -> str:
    """Return the configured log format, even if the rest of the configuration is invalid."""
    named = flags.get("log_format") or os.environ.get("GOSSIP_LOG_FORMAT")
    with suppress(ConfigError, ValueError, OSError):
        path = expand_home(flags.get("file") or os.environ.get("GOSSIP_CONFIG", ""))
        if not named and paths.is_file(Path(path)):  # a pipe cannot be read a second time
            named = input_files.read_toml(path).get("log_format")
    return parsing.match_choice(str(named), ("json", "console")) or "auto"
