"""The configuration, the access file and the services file mean the same, however an editor or a person saved them."""

import re

import pytest

from gossip_grpc.errors import ConfigError
from gossip_grpc.node.discovery.definitions import read_services
from gossip_grpc.process.config import load
from gossip_grpc.process.security.access import AccessFile


def read_settings(path):
    config = load(flags={}, environ={}, file=path).config
    return config.tags["city"], config.max_records


def read_access(path):
    rights = AccessFile(path).load().find_rights("", ())
    return rights.name, rights.is_admin


def read_service(path):
    [claim] = read_services(path, "127.0.0.1")
    return claim.stored.instance.service, claim.stored.instance.port


FILES = {
    "settings": (read_settings, 'max_records = 1200\n[tags]\ncity = "Köln"\n', ("Köln", 1200)),
    "access": (read_access, '[[client]]\nname = "Köln"\nanyone = true\nrole = "read"\n', ("Köln", False)),
    "services": (read_service, '# Köln\n[[service]]\nname = "db"\nport = 5432\n', ("db", 5432)),
}
VARIANTS = {
    "clean": lambda text: text,
    "byte order mark": lambda text: "\ufeff" + text,
    "CRLF": lambda text: text.replace("\n", "\r\n"),
    "CR": lambda text: text.replace("\n", "\r"),
    "no final newline": str.rstrip,
    "title": lambda text: "\ufeff# Production; do not edit\r\n\r\n" + text,
    "empty rows": lambda text: text.replace("\n", " \n\n  \n"),
    "comments": lambda text: text.replace("\n", "  # why\n"),
    "quoted numbers": lambda text: re.sub(r"\d+", r'"\g<0>"', text),
    "single quotes": lambda text: text.replace('"', "'"),
}
files = pytest.mark.parametrize(("read", "text", "meaning"), FILES.values(), ids=FILES)


@files
@pytest.mark.parametrize("change", VARIANTS.values(), ids=VARIANTS)
def test_a_variant_means_what_the_clean_file_does(tmp_path, read, text, meaning, change):
    (path := tmp_path / "file.toml").write_bytes(change(text).encode())
    assert read(str(path)) == meaning


@files
@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "cp1252"])
def test_another_encoding_is_rejected_with_the_remedy(tmp_path, read, text, meaning, encoding):
    (path := tmp_path / "file.toml").write_text(text, encoding)
    with pytest.raises(ConfigError, match="save it as UTF-8"):
        read(str(path))
