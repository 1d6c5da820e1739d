"""Filters select the documents that go-bexpr selects. `tests/consul/filters.py` compares them with real Consul."""

from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossip_grpc.errors import LocalError
from gossip_grpc.node.web.consul.filters import ANY_KEY, MAX_COMPARISONS, MAX_LENGTH, MAX_NESTING, parse_filter

SHAPE = {
    "Service": {
        "ID": "",
        "Kind": "",
        "Port": 0,
        "Tags": [""],
        "Meta": {},
        "EnableTagOverride": False,
        "TaggedAddresses": {ANY_KEY: {"Address": "", "Port": 0}},
    },
    "Checks": [{"Status": "", "ServiceTags": [""]}],
}

DOCUMENTS = {
    "a": {
        "Service": {"ID": "a", "Port": 80, "Tags": ["v1", "x.y"], "Meta": {"env": "prod", "a-b": 'é"\\', "none": ""}},
        "Checks": [{"Status": "passing", "ServiceTags": ["v1"]}, {"Status": "critical", "ServiceTags": []}],
    },
    "b": {
        "Service": {"ID": "b", "Port": 8, "Tags": [], "Meta": {"env": "1.5"}, "EnableTagOverride": True},
        "Checks": [{"Status": "passing", "ServiceTags": None}],
    },
    "c": {"Service": {"ID": "c", "Meta": None, "TaggedAddresses": {"lan": {"Address": "h", "Port": 1}}}, "Checks": []},
}


def select(text: str) -> str:
    passes = parse_filter(text, SHAPE)
    return "".join(name for name, document in DOCUMENTS.items() if passes(document))


@pytest.mark.parametrize(
    ("text", "selected"),
    [
        ("", "abc"),
        (' Service.ID=="a"\n', "a"),
        ("Service.ID != a", "bc"),
        ("Service.ID == A", ""),
        ("Service.ID == Service.ID", ""),
        ('Service.Kind == ""', "abc"),
        ("Service.Port == 80", "a"),
        ("Service.Port == 0", "c"),
        ('Service.Port == "0x50" or Service.Port == "010"', "ab"),
        ("Service.EnableTagOverride == true", "b"),
        ("Service.EnableTagOverride == 0", "ac"),
        ("v1 in Service.Tags", "a"),
        ("v in Service.Tags", ""),
        ("not in Service.Tags", ""),
        ("Service.Tags contains x.y", "a"),
        ("Service.Tags not contains v1", "bc"),
        ("Service.Tags is empty", "bc"),
        ("ro in Service.Meta.env", "a"),
        ("env not in Service.Meta", "c"),
        ("Service.Meta is not empty", "ab"),
        ("Service.Meta.env == 1.5", "b"),
        ("Service.Meta.env != prod", "bc"),
        ('Service.Meta.none == ""', "a"),
        ('"" not in Service.Meta.none', "bc"),
        ('Service[ `Meta` ]["a-b"] == `é"\\`', "a"),
        (r'Service.Meta["a\x2db"] == "\u00e9\042\\"', "a"),
        (r'Service.Meta["a-b"] contains "\xc3\xa9"', "a"),
        ("Service.TaggedAddresses.lan.Port == 1", "c"),
        ("Checks.Status == passing", "ab"),
        ("Checks.Status != passing", "a"),
        ("not Checks.Status == critical", "bc"),
        ("Checks.ServiceTags is empty", "ab"),
        ("Checks is empty", "c"),
        ("Service.ID == a or Service.ID == b and Service.Port == 8", "ab"),
        ("(Service.ID == a or Service.ID == b) and (Service.Port == 8)", "b"),
        ("not Service.ID == a and not not Service.Port == 8", "b"),
    ],
)
def test_a_filter_selects_its_documents(text: str, selected: str) -> None:
    assert select(text) == selected


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        (" ", "expected a selector or a value"),
        ("service.ID == a", "unknown selector 'service.ID'; instead of 'service', use one of Service, Checks"),
        ("Service.ID == a or Checks.Typo == a", "unknown selector"),
        ("Service.Meta.env.more == a", "unknown selector"),
        ("Service.Tags.first == a", "unknown selector"),
        ('Service.ID matches "a"', "`matches`, which is not supported"),
        ('Service.ID not matches "a"', "`matches`, which is not supported"),
        ("Service.Tags == v1", "applies `==`"),
        ("Service.ID is empty", "applies `is empty`"),
        ("Service is empty", "applies `is empty`"),
        ("a in Checks", "applies `contains`"),
        ("8 in Service.Port", "applies `contains`"),
        ("Service.Port == 1.5", "expected an integer"),
        ("Service.EnableTagOverride == yes", "expected true or false"),
        ('"a" == Service.ID', "in place of a selector"),
        ("Service.ID = a", "after 10 characters; expected an operator"),
        ("Service.ID == 'a'", "expected a value"),
        ("Service.ID == 1a", "expected a value"),
        ("Service.ID == a-b", "or the end"),
        ("Service.ID == a AND Service.ID == a", "or the end"),
        ("(Service.ID == a", "closing parenthesis"),
        *((f'Service.ID == "{escape}"', "invalid escape") for escape in (r"\d", r"\ud800", r"\U00110000", r"\400")),
    ],
)
def test_a_bad_filter_is_rejected_before_any_document_is_read(text: str, problem: str) -> None:
    with pytest.raises(LocalError, match=problem) as raised:
        parse_filter(text, SHAPE)
    assert raised.value.field == "filter"


@pytest.mark.parametrize(
    ("start", "end", "most", "problem"),
    [
        (" ", "", MAX_LENGTH - len("Service.ID == a"), "longer than"),
        ("(", ")", MAX_NESTING, "nests more than"),
        ("Service.ID == a and ", "", MAX_COMPARISONS - 1, "comparisons"),
    ],
)
def test_the_size_of_a_filter_is_bounded(start: str, end: str, most: int, problem: str) -> None:
    assert select(f"{start * most}Service.ID == a{end * most}") == "a"
    with pytest.raises(LocalError, match=problem):
        select(f"{start * (most + 1)}Service.ID == a{end * (most + 1)}")


def test_a_long_run_of_negations_needs_no_recursion() -> None:
    assert select("not " * 1001 + "Service.ID == a") == "bc"


SELECTORS = st.sampled_from(["Service", "Checks", "Checks.Status", *(f"Service.{name}" for name in SHAPE["Service"])])
OPERATORS = st.sampled_from([" == ", "!=", " contains ", " not in ", " is empty", ".x == ", '["\\x'])
VALUES = st.sampled_from(["", "1", "a", "true"]) | st.text('\\"`ux0d8é\ud800 ()', max_size=8).map('"{}"'.format)
JOINTS = st.sampled_from(["", " and ", " or not ", " or (", ")"]) | st.text(max_size=2)


@given(st.lists(st.tuples(SELECTORS, OPERATORS, VALUES, JOINTS).map("".join), max_size=3).map("".join))
def test_any_text_is_either_rejected_or_the_complement_of_its_negation(text: str) -> None:
    selected = None
    with suppress(LocalError):
        selected = select(text)
    if text and selected is not None:
        assert sorted(selected + select(f"not ({text})")) == list(DOCUMENTS)
