"""Reads the arguments of a client from environment variables, most of which the command line uses too."""

import os
from pathlib import Path
from typing import Any

from gossip_grpc.client.transport.connections import check_addresses
from gossip_grpc.common import parsing
from gossip_grpc.common.instance_lists import zone_from_environment
from gossip_grpc.errors import ConfigError, InvalidArgumentError
from gossip_grpc.process.security import CertificateFiles, ClusterKeyFile


def client_arguments() -> dict[str, Any]:
    """Return the client arguments that the environment sets. An empty variable counts as unset.

    Raises:
        ConfigError: a variable is malformed.
    """
    arguments: dict[str, Any] = {}
    if given := _read_variable("ADDRESS"):
        addresses = parsing.split_list(given) or [given]  # separators alone are an error, as in "$A,$B" with both unset
        try:
            addresses = [parsing.normalize_address(address) for address in addresses]
            check_addresses(addresses, has_tls=True)  # the constructor knows, because its arguments may add TLS
            arguments |= {"address": tuple(addresses), "shuffle": False}
        except InvalidArgumentError as error:
            raise ConfigError(f"GOSSIP_ADDRESS: {error}") from None
    ca, cert, key, name = (_read_variable(f"TLS_{part}") for part in ("CA", "CERT", "KEY", "NAME"))
    if ca or cert:
        arguments["security"] = CertificateFiles(ca, cert, key, name)
    elif key_file := _read_variable("CLUSTER_KEY_FILE"):
        arguments["security"] = ClusterKeyFile(key_file)
    token_file = _read_variable("TOKEN_FILE")
    if token := Path(token_file) if token_file else _read_variable("TOKEN"):
        arguments["token"] = token
    if zone := zone_from_environment():
        arguments["zone"] = zone
    if given := _read_variable("INSECURE"):
        if (switch := parsing.match_choice(given, ("on", "off"))) is None:
            raise ConfigError(f"GOSSIP_INSECURE is {given!r}; set it to on or off")
        arguments["insecure"] = switch == "on"
    return arguments


def _read_variable(name: str) -> str:
    return parsing.unquote(os.environ.get(f"GOSSIP_{name}", ""))
