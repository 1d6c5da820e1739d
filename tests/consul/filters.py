"""Random filters select the same instances in real Consul and in `parse_filter`, or both reject them."""

import json
import random
from collections import Counter
from urllib.parse import quote

from bench.peers.consul import call, consul
from gossip_grpc.errors import LocalError
from gossip_grpc.node.web.consul.filters import ANY_KEY, parse_filter
from tests.consul.tools import fetch

SHAPE = {
    "Node": {"Node": "", "Meta": {}},
    "Service": {
        "Kind": "",
        "ID": "",
        "Port": 0,
        "Tags": [""],
        "Meta": {},
        "EnableTagOverride": False,
        "Weights": {"Passing": 0},
        "TaggedAddresses": {ANY_KEY: {"Address": "", "Port": 0}},
    },
    "Checks": [{"Status": "", "ServiceTags": [""]}],
}

TEXTS = ["", "a", "ab", "A", "a.b", "1", "-1.5", "é", "a\\b", "a\tb", "passing"]

SELECTORS = [
    *("Node", "Node.Node", "Node.Meta", "Node.Meta.a", "Checks", "Checks.Status", "Checks.ServiceTags", "Typo", "node"),
    *(f"Service.{name}" for name in SHAPE["Service"]),
    *("Service.Meta.a", "Service.Meta.a.b", 'Service.Meta["a-b"]', "Service[ `Meta` ].ab", "Service.Meta.a-b"),
    *("Service.Weights.Passing", "Service.TaggedAddresses.a", "Service.TaggedAddresses.a.Port", "Service.Tags.a"),
]
VALUES = [
    *(form % text for text in TEXTS for form in ("%s", "`%s`", '"%s"')),
    *("0", "8", "010", '"010"', '"0x8"', '"+1"', "true", "F", "yes", 'a["b"]', "'a'", r'"\u00e9"', r'"\xc3\251"'),
    *(r'"a\\b"', r'"a\tb"', r'"\q"', r'"a\"b"', '"a\nb"'),
]
COMPARISONS = [
    *(f"{{0}}{operator}{{1}}" for operator in ("==", " == ", " != ", " contains ", " not\tcontains ")),
    *("{1} in {0}", "{1} not in {0}", "{0} is empty", "{0}  is not empty"),
]


def draw_registration(chance: random.Random, number: int) -> dict[str, object]:
    def draw_map() -> dict[str, str]:
        return {name: chance.choice(TEXTS) for name in chance.sample(["a", "ab", "a-b"], chance.randrange(4))}

    service = {
        "Service": "web",
        "ID": chance.choice(TEXTS[1:]),
        "Port": chance.choice([0, 1, 8]),
        "Tags": chance.sample(TEXTS, chance.randrange(4)),
        "Meta": draw_map(),
        "EnableTagOverride": chance.random() < 0.5,
        "TaggedAddresses": {name: {"Address": "a", "Port": chance.choice([1, 8])} for name in draw_map()},
    }
    checks = [
        {"Name": name, "Status": chance.choice(["passing", "warning"]), "ServiceID": service["ID"]}
        for name in draw_map()
    ]
    return {"Node": f"a{number}", "Address": "127.0.0.1", "NodeMeta": draw_map(), "Service": service, "Checks": checks}


def draw_filter(chance: random.Random, accepted: list[str]) -> str:
    if len(accepted) < 100 or chance.random() < 0.7:
        return chance.choice(COMPARISONS).format(chance.choice(SELECTORS), chance.choice(VALUES))
    form = chance.choice(["{} and {} or {}", "{} or not {} and {}", " not ( {} or {}) and not not ({})\n"])
    text = form.format(*chance.sample(accepted[:100], 3))
    dropped = chance.randrange(3 * len(text))  # a third of them lose a character
    return text[:dropped] + text[dropped + 1 :]


async def test_random_filters_select_what_consul_selects() -> None:
    chance, accepted, outcomes = random.Random(0), [], Counter()
    async with consul(1) as server:
        for number in range(16):
            call(server.address, "PUT", "catalog/register", draw_registration(chance, number))
        documents = call(server.address, "GET", "health/service/web")
        for _ in range(5000):
            text = draw_filter(chance, accepted)
            status, body = fetch(server.address, f"/v1/health/service/web?filter={quote(text)}")
            try:
                selected = list(filter(parse_filter(text, SHAPE), documents))
                accepted.append(text)
            except LocalError:
                selected = None
            assert status in (200, 500), body
            assert selected == (json.loads(body) if status == 200 else None), f"{text!r}: {body[:200]}"
            outcomes["rejected" if selected is None else "some" if 0 < len(selected) < len(documents) else "plain"] += 1
    assert min(outcomes["rejected"], outcomes["some"]) > 500, outcomes
