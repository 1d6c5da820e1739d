"""A Consul service definition is named, and the error leads to the page that converts it."""

import pytest

from gossip_grpc.errors import ConfigError
from gossip_grpc.node.discovery.definitions import read_services


@pytest.mark.parametrize(
    ("text", "is_consul"),
    [
        ('{"service": {"name": "web", "port": 80}}', True),
        ('{\n  "node_name": "a",\n  "services": [\n    {"name": "web"}\n  ]\n}', True),
        ('{"Name": "web", "Port": 80, "Check": {"TCP": "localhost:80"}}', True),
        ('# web\nservice {\n  name = "web"\n  port = 80\n}\n', True),
        ('services = [\n  {\n    name = "web"\n    port = 80\n  }\n]\n', True),
        ("[[service]]\nname = web\n", False),
        ('service = [{name = "web" port = 80}]\n', False),
    ],
)
def test_only_a_consul_definition_gets_the_pointer(tmp_path, text, is_consul):
    (path := tmp_path / "web").write_text(text)
    with pytest.raises(ConfigError) as caught:
        read_services(str(path), "127.0.0.1")
    assert ("#consul-service-definitions" in str(caught.value)) == is_consul
