"""Any value arrives as the same text in the program that reads a rendered file."""

import asyncio
import http.client
import json
import subprocess
from contextlib import closing, suppress

import pytest
import yaml
from hypothesis import example, given

from gossip_grpc.cli.template_filters import dump_json
from gossip_grpc.cli.template_rendering import compile_template
from tests.integrations.test_traefik import run_program
from tests.integrations.test_xds_clients import ROOT, require_tools
from tests.stock_clients.nginx import run_nginx
from tests.support.nodes import until
from tests.support.ports import free_ports
from tests.support.processes import DEADLINE
from tests.support.texts import ORDINARY, SYNTAX, sample_texts, texts

VALUES = [*sample_texts(200), "x" * 4_093]
ARGUMENTS = [one for one in VALUES if not one.startswith("-") and one not in ("{", "}")]


def render(folder, template, values=VALUES):
    def get_values():
        return values

    (source := folder / "in.j2").write_text("{% set values = get_values() %}" + template)
    return compile_template(source, [get_values])()


def fetch(address, path):
    """Return the body and the header X-Text, or None while nothing is served there."""
    with suppress(OSError), closing(http.client.HTTPConnection(address, timeout=DEADLINE)) as connection:
        connection.request("GET", path)
        if (response := connection.getresponse()).status == 200:
            return response.read().decode(), response.getheader("X-Text", "").encode("latin-1").decode()
    return None


async def fetch_all(address, count):
    await until(lambda: fetch(address, "/0"))
    return await asyncio.to_thread(lambda: [fetch(address, f"/{number}") for number in range(count)])


@given(texts)
@example("{{{ env }}")
def test_tojson_is_json_and_yaml_without_a_go_template(text):
    document = dump_json({text: [text]}, indent=2)
    assert json.loads(document) == yaml.safe_load(document) == {text: [text]}
    assert "{{" not in document


@pytest.mark.real
def test_a_shell_gets_each_text(tmp_path):
    script = render(tmp_path, "{% for one in values %}printf '%s\\0' {{ one | quote }}\n{% endfor %}")
    printed = subprocess.run(["sh"], input=script.encode(), capture_output=True, timeout=DEADLINE, check=True).stdout
    assert printed.decode().split("\0")[:-1] == VALUES


@pytest.mark.long
async def test_nginx_gets_each_text(tmp_path):
    require_tools("nginx")
    [address], variable = free_ports(1), 'geo $gossip_dollar { default "$"; }'
    assert variable in (ROOT / "docs/discovery.md").read_text()
    route = "location = /{{ loop.index0 }} { return 200 {{ one | nginx(multiline=true) }}; }"
    routes = f"{{% for one in values %}}{route}\n{{% endfor %}}"
    async with run_nginx(tmp_path, f"{variable} server {{ listen {address}; {render(tmp_path, routes)} }}"):
        assert [body for body, _ in await fetch_all(address, len(VALUES))] == VALUES


@pytest.mark.long
@pytest.mark.parametrize(
    ("argument", "values"),
    [
        ("lf-string {{ one | haproxy(multiline=true) }}", ["", *VALUES]),
        ("string {{ one | haproxy(log_format=false, multiline=true) }}", ARGUMENTS),
    ],
)
async def test_haproxy_gets_each_text(tmp_path, argument, values):
    require_tools("haproxy")
    [address] = free_ports(1)
    rule = f"http-request return status 200 content-type text/plain {argument} if {{ path /{{{{ loop.index0 }}}} }}"
    rules = render(tmp_path, f"{{% for one in values %}}{rule}\n{{% endfor %}}", values)
    head = f"global\nmaxconn 10\nfrontend texts\nmode http\ntimeout client 1m\nbind {address}\n"
    (tmp_path / "haproxy.cfg").write_bytes((head + rules).encode())
    async with run_program("haproxy", "-f", str(tmp_path / "haproxy.cfg")):
        assert [body for body, _ in await fetch_all(address, len(values))] == values


@pytest.mark.parametrize("name", ["nginx", "haproxy", "haproxy(log_format=false)"])
@pytest.mark.parametrize("value", ["hello\r\nSet-Cookie: a=b", "hello\n", "a\rb"])
def test_a_value_cannot_begin_another_header(tmp_path, name, value):
    with pytest.raises(ValueError, match="line break"):
        render(tmp_path, f"{{{{ values[0] | {name} }}}}", [value])


@pytest.mark.parametrize("value", ["-f", "-m", "--", "}"])
def test_a_value_cannot_be_a_flag_or_the_end_of_an_acl(tmp_path, value):
    with pytest.raises(ValueError, match="for syntax"):
        render(tmp_path, "{{ values[0] | haproxy(log_format=false) }}", [value])


def test_a_value_that_nginx_would_reject_is_not_written(tmp_path):
    with pytest.raises(ValueError, match="4,093 bytes"):
        render(tmp_path, "{{ values[0] | nginx }}", ["x" * 4_094])


def test_an_empty_argument_does_not_end_a_line_of_haproxy(tmp_path):
    with pytest.raises(ValueError, match="a value is empty"):
        render(tmp_path, "acl banned hdr(user) {{ '' | haproxy(log_format=false) }} mallory")


@pytest.mark.long
async def test_traefik_gets_each_text(tmp_path):
    require_tools("traefik")
    [address], values = free_ports(1), [f"[{one}]" for one in sample_texts(50, [*ORDINARY, *SYNTAX])]
    template = """http:
  middlewares:
{% for one in values %}
    m{{ loop.index0 }}: {headers: {customResponseHeaders: {X-Text: {{ one | tojson }} } } }
{% endfor %}
  routers:
{% for one in values %}
    r{{ loop.index0 }}: {rule: "Path(`/{{ loop.index0 }}`)", service: ping@internal, middlewares: [m{{ loop.index0 }}]}
{% endfor %}
"""
    (routes := tmp_path / "routes.yml").write_bytes(render(tmp_path, template, values).encode())
    flags = "--global.checkNewVersion=false", "--ping.manualRouting=true", "--ping.entryPoint=web"
    async with run_program(
        "traefik", *flags, f"--entrypoints.web.address={address}", f"--providers.file.filename={routes}"
    ):
        assert [header for _, header in await fetch_all(address, len(values))] == values
