"""Finds what looks like a setting and has no effect."""

from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any

from gossip_grpc.common import parsing
from gossip_grpc.process.config.rules import format_value

_Values = Mapping[str, Any]

_REQUIREMENTS: Mapping[str, tuple[str, Callable[[_Values], object]]] = {
    "http_origins": ("without http_listen", lambda values: values["http_listen"]),
    "consul_access": ("without http_listen", lambda values: values["http_listen"]),
    "dns_domain": ("without dns_listen", lambda values: values["dns_listen"]),
    "history_max_bytes": ("without history_prefixes", lambda values: values["history_prefixes"]),
    "history_retention": ("without history_prefixes", lambda values: values["history_prefixes"]),
    "bootstrap_alone": ("without join", lambda values: values["join"]),
    "client_acceptors": ("with client_engine nghttp2", lambda values: values["client_engine"] == "grpcio"),
    "client_tls": (
        "unless cluster_key_file would secure the client port",
        lambda values: values["cluster_key_file"] and not values["client_tls_cert"],
    ),
    "insecure": (
        "with cluster_key_file, which keeps TLS on",
        lambda values: not values["cluster_key_file"] or values["client_tls"] == "off",
    ),
}
"""By setting: when it has no effect, and the test for whether it has one."""

_CLIENT_VARIABLES = {
    "GOSSIP_TLS_CERT": "client_tls_cert",
    "GOSSIP_TLS_KEY": "client_tls_key",
    "GOSSIP_TLS_CA": "client_tls_ca",
    "GOSSIP_TOKEN": "access_file",
    "GOSSIP_TOKEN_FILE": "access_file",
}
"""The variables of clients that seem to secure a node, and the settings that do."""


def list_unmet_requirements(values: _Values, changed: Mapping[str, str]) -> Iterator[str]:
    """Yield a warning for each setting that needs another one. `changed` has the sources of the user's own values."""
    for name, (condition, has_effect) in _REQUIREMENTS.items():
        if name in changed and not has_effect(values):
            yield f"{name} ({changed[name]}): has no effect {condition}"


def list_misplaced_settings(tags: Mapping[str, object], source: str, values: _Values) -> Iterator[str]:
    """Yield a problem for each tag below `[tags]` that is named like a setting, unless that has the same value."""
    for tag, name in _match_settings(tags, values):
        yield (
            f"tags ({source}): {format_value(tag)} is below [tags], so it does not set {name}; move the line above "
            "[tags]. If it is meant as a tag, rename it, or write the tags on one line: tags = { NAME = 'VALUE' }"
        )


def list_suspicious_tags(tags: Mapping[str, object], source: str, values: _Values) -> Iterator[str]:
    """Yield a warning for each explicit tag that is named like a setting. A plain word, such as `cluster`, is fine."""
    for tag, name in _match_settings(tags, values):
        if "_" in tag:
            yield f"tags ({source}): {format_value(tag)} is a tag, and does not set {name}; set {name} itself"


def _match_settings(tags: Mapping[str, object], values: _Values) -> Iterator[tuple[str, str]]:
    for tag, value in tags.items():
        if (name := _find_setting(tag.lower().removeprefix("gossip_"), values)) and values[name] != value:
            yield tag, name


def list_ignored_variables(environ: Mapping[str, str], values: _Values) -> Iterator[str]:
    """Yield a warning for each variable that seems to configure the node, and may be meant for another program."""
    is_secured = values["cluster_key_file"] or values["client_tls_cert"] or values["access_file"]
    for variable in sorted(filter(environ.get, _CLIENT_VARIABLES)) if not is_secured else ():
        advice = f"to secure the node, set {_CLIENT_VARIABLES[variable]}"
        yield f"{variable} (environment): only clients read this variable; {advice}"
    yield from list_misspelled_variables(environ, values, "DEFAULT_")


def list_misspelled_variables(environ: Mapping[str, str], names: Collection[str], prefix: str = "") -> Iterator[str]:
    """Yield a problem for each variable that nearly spells a setting, such as one in lower case."""
    for variable in sorted(filter(environ.get, environ)):
        start, found, rest = variable.upper().replace("-", "_").replace(".", "_").partition("GOSSIP_")
        is_reported = variable.startswith("GOSSIP_")  # as an unknown setting, unless another program reads it
        if found and start == prefix and not is_reported and (name := _find_setting(rest.lower(), names)):
            meant = f"{prefix}GOSSIP_{name.upper()}"
            if variable != meant and meant not in environ:
                yield f"{variable} (environment): has no effect; did you mean {meant}? Rename or unset it"


def _find_setting(word: str, names: Collection[str]) -> str:
    """Return the setting that a word spells. One typo from a short name such as `zone` is too often another word."""
    long_names = [name for name in names if "_" in name and name != "node_id"]
    return word if word in names else parsing.find_misspelled(word, long_names)
