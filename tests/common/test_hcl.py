"""The parser of Consul's files: its values, its errors and its bounds."""

import json
import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossip_grpc.common import hcl
from gossip_grpc.errors import ConfigError

SAMPLE = """# the shop
service {
  name = "web" // a comment
  port = 8080
  tags = ["a", "b\\u00e9",]
  meta = { "x.y" = "${env("A")}" }
  /* two
     lines */
  check { args = [<<-EOF
    test -f /ok
    EOF
  ], interval = "1s" }
}
"""

_TEXTS = st.text(st.characters(codec="utf-8", exclude_characters="$"))
_SCALARS = st.booleans() | st.integers() | _TEXTS
_VALUES = st.recursive(_SCALARS, lambda inner: st.lists(inner) | st.dictionaries(_TEXTS, inner), max_leaves=12)


def write_hcl(value: object) -> str:
    if isinstance(value, dict):
        return "{\n" + "".join(f"{write_hcl(name)} = {write_hcl(one)}\n" for name, one in value.items()) + "}"
    if isinstance(value, list):
        return f"[{', '.join(map(write_hcl, value))}]"
    return json.dumps(value, ensure_ascii=False)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("a = 1, b = -2.5e1 c = 0x1F d = 010 e = true", {"a": 1, "b": -25.0, "c": 31, "d": 8, "e": True}),
        (r'a = "\"\\\n\t\u00e9\xc3\xa9\101 $ # //"', {"a": '"\\\n\té' + "éA $ # //"}),
        (r'a = "x${f("\n", {})}y"', {"a": r'x${f("\n", {})}y'}),
        ("a = <<EOF\n  x\\n\nEOFX\nEOF\nb = 1", {"a": "  x\\n\nEOFX\n", "b": 1}),
        ("a = <<-EOF\r\n    x\r\n  y\r\n  EOF\r\n", {"a": "  x\ny\n"}),
        ("c { id = 1 } c { id = 2 } c = [{ id = 3 }]", {"c": [{"id": 1}, {"id": 2}, {"id": 3}]}),
        ('key "a/" { p = 1 } key "" { p = 2 }', {"key": [{"a/": {"p": 1}}, {"": {"p": 2}}]}),
        ("a = 1 a = 2", {"a": 2}),
        ('{"c": {"id": 1}, "c": {"id": null}}', {"c": [{"id": 1}, {"id": None}]}),
        ("# nothing", {}),
    ],
)
def test_a_text_has_the_value_that_consul_reads(text: str, expected: object) -> None:
    assert hcl.parse("a.hcl", text) == expected


@pytest.mark.parametrize(
    ("name", "text", "expected"),
    [
        ("a.hcl", "a = 1\nb = secret", "line 2.*put text in double quotes"),
        ("a.hcl", 'a = 1\nb = "secret\nc = 1', "line 2.*no closing quote"),
        ("a.hcl", 'a = "C:\\secret"', "line 1.*backslash twice"),
        ("a.hcl", 'a = "\\ud800"', "line 1.*not valid Unicode"),
        ("a.hcl", "\na = \u201csecret\u201d", "line 2.*U\\+201C"),
        ("a.hcl", "a {\n b = 1\n", "line 3.*block from line 1"),
        ("a.hcl", 'a = [\n"secret"\n"b"]', "line 3.*comma"),
        ("a.hcl", "a\nb = 1", "line 2.*name before"),
        ("a.hcl", "a: 1", "line 1.*unexpected character"),
        ("a.hcl", "a = 1\n/* secret", "line 2.*no closing \\*/"),
        ("a.hcl", "a = <<EOF\nsecret", "line 1.*no closing mark"),
        ("a.hcl", "a = <<EOF \nEOF", "line 1.*without spaces"),
        ("a.hcl", "a = 089", "line 1.*octal"),
        ("a.hcl", "a = " + "[" * 100_000, "line 1.*32 levels"),
        ("a.hcl", "a " * 100_000, "line 1.*32 levels"),
        ("a.json", '{"a":\n' + "[" * 100_000, "line 2.*32 levels"),
        ("a.json", '{"a": 1,\n"secret": 2,}', "line 2.*not valid JSON"),
        ("a.json", "[]", "must be a JSON object"),
        ("a.hcl", " " * (hcl.MAX_CHARACTERS + 1), "maximum of 4 MiB"),
    ],
    ids=lambda value: value[:20],
)
def test_an_error_has_the_file_and_the_line_and_quotes_nothing(name: str, text: str, expected: str) -> None:
    with pytest.raises(ConfigError, match=f"^{name}.*{expected}") as raised:
        hcl.parse(name, text)
    assert "secret" not in str(raised.value)


def test_each_object_knows_its_line() -> None:
    service = hcl.parse("a.hcl", SAMPLE)["service"]
    assert (service.line, service["meta"].line, service["check"].line) == (2, 6, 9)
    found = hcl.parse("a.json", '{"a": "{\\"",\n"b": [{},\n{"c":\n{}}]}')
    assert (found.line, [one.line for one in found["b"]], found["b"][1]["c"].line) == (1, [2, 3], 4)


@given(st.dictionaries(_TEXTS, _VALUES))
def test_both_syntaxes_return_what_was_written(document: dict[str, object]) -> None:
    assert hcl.parse("a.hcl", write_hcl(document)[1:-1]) == document
    assert hcl.parse("a.json", json.dumps(document, indent=1)) == document


@given(
    st.sampled_from([SAMPLE, json.dumps(hcl.parse("a.hcl", SAMPLE), indent=1)]),
    st.lists(st.tuples(st.integers(0, 300), st.integers(0, 9), st.text('{}[]="\\$<-,/*#:\n0xEOF\xe9', max_size=4))),
)
def test_a_damaged_text_gives_a_value_or_an_error_with_its_line(text: str, edits: list[tuple[int, int, str]]) -> None:
    for start, length, inserted in edits:
        text = text[:start] + inserted + text[start + length :]
    try:
        outcome: object = hcl.parse("a.hcl", text)
    except ConfigError as error:
        outcome = re.match(r"a\.hcl, line (\d+): ", str(error))
        assert outcome is not None
        assert 1 <= int(outcome[1]) <= text.count("\n") + 1
    assert isinstance(outcome, hcl.Block | re.Match)
