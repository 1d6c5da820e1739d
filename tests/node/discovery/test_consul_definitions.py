"""Consul's usual service definitions are valid in a services file, once converted as the reference says."""

import json

import pytest

from gossip_grpc.node.discovery.definitions import read_services

TRAEFIK = ["traefik.http.routers.shop.rule=Host(`shop.example`) && Path(`/`)", "traefik.middlewares=auth,gzip"]
FABIO = ["urlprefix-/shop strip=/shop proto=https"]

SHAPES = {
    "HTTP check": {"id": "shop-1", "check.target": "http://localhost:80/health", "check.interval": "10s"},
    "script check": {"check.command": ["pg_isready"], "check.timeout": "1s", "check.failures": 2},
    "TTL check": {"check.heartbeat": "30s", "metadata.version": "2", "weight": 5},
    "Traefik's tags": {"tags": TRAEFIK},
    "Fabio's tags": {"tags": FABIO},
    "host name": {"address": "shop.internal", "check.target": "https://shop.internal:8443/health"},
    "no port": {"port": 1, "check.target": "tcp://localhost:9100"},
    "underscore in the name": {"name": "node-exporter", "id": "node_exporter"},
    "another host as the address": {"address": "db.internal", "check.target": "tcp://db.internal:5432"},
    "another host in a command": {"check.command": ["nc", "-z", "db.internal", "5432"]},
}


@pytest.mark.parametrize("shape", SHAPES.values(), ids=SHAPES)
def test_a_converted_definition_keeps_its_fields_and_its_check(tmp_path, shape):
    fields = {"name": "shop", "port": 8080, "address": "10.0.0.7", "tags": []} | shape
    lines = (f"{name} = {json.dumps(value)}" for name, value in fields.items())
    (path := tmp_path / "services.toml").write_text("\n".join(["[[service]]", *lines]))
    [(instance, check, *_)] = read_services(str(path), "127.0.0.1")
    found = {"name": instance.service, "port": instance.port, "address": instance.address, "tags": list(instance.tags)}
    assert found == {name: fields[name] for name in found}
    assert (instance.id, instance.weight or 1) == (fields.get("id", ""), fields.get("weight", 1))
    assert (check is not None) == any(name.startswith("check.") for name in shape)
