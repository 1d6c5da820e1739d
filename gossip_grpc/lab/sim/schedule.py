"""The scenario language: a readable text format for a simulated cluster and the events in it.

    # Split and heal: both halves keep writing.
    cluster 6 interval=500ms
    network latency=1ms..5ms loss=10%
    every 100ms from 1s to 20s any put key{i} {i}
    at 5s   cut n1 n2 n3 | n4 n5 n6
    at 15s  heal
    at 20s  agree 5s
    end 30s

`parse` and `format` are inverses: parsing a formatted schedule gives an equal schedule. A schedule stays valid when any
of its actions are removed, so a failing one can be shrunk. lab/sim/README.md describes each line.
"""

import json
import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import fields, replace
from typing import Any, NamedTuple, NoReturn

from gossip_grpc.core.members.peer_selection import SelectorKind
from gossip_grpc.core.replica.digests import Strategy
from gossip_grpc.lab.sim import spelling
from gossip_grpc.lab.sim.links import LinkQuality
from gossip_grpc.lab.sim.scenario import (
    ANY,
    CLIENT_VERBS,
    CONDITION_VERBS,
    HOLD_VERB,
    NON_VOTER,
    SERIES_VERBS,
    SESSION_VERB,
    Action,
    ClockKind,
    ClusterSpec,
    Profile,
    RepeatedAction,
    Schedule,
    StartMode,
    default_spec,
)
from gossip_grpc.lab.sim.sites.network import PathSpec, SiteSpec

MAX_NODES = 100_000

_NODE = re.compile(r"([A-Za-z]+)([1-9]\d*)\Z")

_MAX_QUOTED_LENGTH = 60
"""Maximum length of the input that an error message quotes."""


class ScheduleError(ValueError):
    """An invalid scenario. The message names the line, the token and the expected input."""


def _quote_excerpt(text: str) -> str:
    """Escape and truncate a token or line for an error message."""
    short = text if len(text) <= _MAX_QUOTED_LENGTH else f"{text[: _MAX_QUOTED_LENGTH - 1]}…"
    return "".join(letter if letter.isprintable() else letter.encode("unicode_escape").decode() for letter in short)


class _OptionCodec(NamedTuple):
    read: Callable[[str], Any]
    write: Callable[[Any], str]


_CLUSTER_OPTIONS = {
    "profile": _OptionCodec(spelling.choice_reader(Profile), str),
    "strategy": _OptionCodec(spelling.choice_reader(Strategy), str),
    "selector": _OptionCodec(spelling.choice_reader(SelectorKind), str),
    "named": _OptionCodec(spelling.read_switch, spelling.write_switch),
    "busy": _OptionCodec(spelling.read_switch, spelling.write_switch),
    "seeds": _OptionCodec(spelling.read_switch, spelling.write_switch),
    "links": _OptionCodec(spelling.read_switch, spelling.write_switch),
    "declared": _OptionCodec(spelling.read_switch, spelling.write_switch),
    "interval": _OptionCodec(lambda word: spelling.read_duration(word, 0.01), spelling.write_duration),
    "heartbeat": _OptionCodec(lambda word: spelling.read_duration(word, 0.01), spelling.write_duration),
    "threshold": _OptionCodec(spelling.read_threshold, spelling.write_number),
    "outage": _OptionCodec(spelling.read_duration, spelling.write_duration),
    "pause": _OptionCodec(spelling.read_duration, spelling.write_duration),
    "gather": _OptionCodec(spelling.read_duration, spelling.write_duration),
    "retention": _OptionCodec(lambda word: spelling.read_duration(word, 1.0), spelling.write_duration),
    "evict": _OptionCodec(spelling.read_duration, spelling.write_duration),
    "cpu": _OptionCodec(lambda word: spelling.read_share(word, "cpu"), spelling.write_share),
    "cores": _OptionCodec(spelling.number_reader(0, 1_000), str),
    "reap": _OptionCodec(spelling.read_duration, spelling.write_duration),
    "bootstrap": _OptionCodec(spelling.read_duration, spelling.write_duration),
    "timeout": _OptionCodec(lambda word: spelling.read_duration(word, 0.01), spelling.write_duration),
    "retire": _OptionCodec(spelling.number_reader(1, 1_000), str),
    "syncs": _OptionCodec(spelling.number_reader(1, 10_000), str),
    "chunk": _OptionCodec(spelling.read_size, spelling.write_size),
    "room": _OptionCodec(spelling.read_size, spelling.write_size),
    "zones": _OptionCodec(spelling.number_reader(1, 1000), str),
    "clock": _OptionCodec(spelling.choice_reader(ClockKind), str),
    "start": _OptionCodec(spelling.choice_reader(StartMode), str),
    "preload": _OptionCodec(spelling.number_reader(0, 10_000_000), str),
}
_LINK_OPTIONS = {
    "latency": _OptionCodec(spelling.read_latency, spelling.write_latency),
    "loss": _OptionCodec(lambda word: spelling.read_share(word, "loss"), spelling.write_share),
    "duplicate": _OptionCodec(lambda word: spelling.read_share(word, "duplicate"), spelling.write_share),
    "reorder": _OptionCodec(lambda word: spelling.read_share(word, "reorder"), spelling.write_share),
    "bandwidth": _OptionCodec(spelling.read_bandwidth, spelling.write_bandwidth),
    "tcp": _OptionCodec(spelling.read_switch, spelling.write_switch),
}
_SITE_LISTS = {"in": "inbound", "out": "outbound", "via": "seeds"}
_PATH_OPTIONS = {name: _LINK_OPTIONS[name] for name in ("latency", "loss", "bandwidth")}


class _ScenarioToken(NamedTuple):
    text: str
    column: int
    quoted: bool


def parse(text: str, name: str = "scenario") -> Schedule:
    """Read a scenario.

    Raises:
        ScheduleError: it has a mistake. The message begins with `name` and the number of the line.
    """
    parser = _ScenarioParser(name)
    for number, line in enumerate(text.split("\n"), 1):
        parser.parse_line(number, line.rstrip("\r"))
    return parser.build_schedule()


class _ScenarioParser:
    def __init__(self, name: str) -> None:
        self._name = name
        self._number = 0
        self._line = ""
        self._words: list[_ScenarioToken] = []
        self._next = 0
        self._clusters: list[ClusterSpec] = []
        self._network: LinkQuality | None = None
        self._sites: dict[str, SiteSpec] = {}
        self._paths: list[PathSpec] = []
        self._repeats: list[RepeatedAction] = []
        self._actions: list[Action] = []
        self._end: float | None = None
        self._title = ""
        self._joined: set[str] = set()
        self._named: list[tuple[int, str, _ScenarioToken]] = []

    def parse_line(self, number: int, line: str) -> None:
        self._number, self._line = number, line
        if number == 1 and line.startswith("#"):
            self._title = line.lstrip("#").strip()
        self._words = self._tokenize_line(line)
        self._next = 0
        if not self._words:
            return
        first = self._take_token("a line")
        handlers = {
            "cluster": self._parse_cluster,
            "network": self._parse_network,
            "site": self._parse_site,
            "path": self._parse_path,
            "at": self._parse_at,
            "every": self._parse_every,
            "end": self._parse_end,
        }
        if first.text not in handlers:
            self._fail(first, f"expected one of {', '.join(handlers)}, or # for a comment")
        handlers[first.text]()
        if self._next < len(self._words):
            self._fail(self._words[self._next], "expected the end of the line")

    def build_schedule(self) -> Schedule:
        clusters = tuple(self._clusters)
        if not clusters:
            raise ScheduleError(f"{self._name}: missing line `cluster COUNT`")
        schedule = Schedule(
            clusters,
            self._network or LinkQuality(),
            tuple(self._repeats),
            tuple(self._actions),
            60.0 if self._end is None else self._end,
            self._title,
            tuple(self._sites.values()),
            tuple(self._paths),
        )
        known = {*schedule.node_names(), *self._joined, ANY}
        for number, line, word in self._named:
            if word.text not in known:
                self._number, self._line = number, line
                spans = ", ".join(f"{spec.name}1 to {spec.name}{spec.nodes}" for spec in clusters)
                self._fail(word, f"unknown node; expected {spans}, or a node that joins")
        placed = [node for site in schedule.sites for node in site.nodes]
        if placed and (len(clusters) > 1 or sorted(placed) != sorted(known - {ANY})):
            raise ScheduleError(f"{self._name}: sites need a single cluster, and each node in exactly one `site` line")
        return schedule

    # Lines

    def _parse_cluster(self) -> None:
        word = self._take_token("the number of nodes")
        name = "n"
        if not word.text.isdigit():
            name = word.text
            if not re.fullmatch(r"[A-Za-z]{1,20}", name) or name == ANY:
                self._fail(word, "expected a cluster name (letters only) or the number of nodes")
            word = self._take_token("the number of nodes")
        if any(spec.name == name for spec in self._clusters):
            self._fail(
                word, f"cluster {name} already exists; give this one a name: cluster B {_quote_excerpt(word.text)}"
            )
        nodes = self._convert_token(word, spelling.number_reader(1, MAX_NODES))
        options = self._parse_options(_CLUSTER_OPTIONS)
        self._clusters.append(replace(default_spec(nodes, name, options.get("profile", Profile.LAN)), **options))

    def _parse_site(self) -> None:
        word = self._take_token("the name of a site")
        if not re.fullmatch(r"[a-z]{1,20}", word.text) or word.text in self._sites:
            self._fail(word, "expected a new site name of lowercase letters")
        nodes = self.take_nodes()
        is_private = self.accept_keyword("private")
        is_branch = self.accept_keyword(NON_VOTER)
        lists = [self.take_nodes() if self.accept_keyword(keyword) else () for keyword in _SITE_LISTS]
        self._sites[word.text] = SiteSpec(word.text, nodes, is_private, is_branch, *lists)

    def take_nodes(self) -> tuple[str, ...]:
        """Consume the names of one or more nodes."""
        nodes = [self.take_node()]
        while (word := self._peek()) and _NODE.match(word.text):
            nodes.append(self.take_node())
        return tuple(nodes)

    def _parse_path(self) -> None:
        here, is_one_way, there = self.take_site(), self.accept_keyword(">"), self.take_site()
        if here == there or any({here, there} == {path.here, path.there} for path in self._paths):
            self._fail(self._words[self._next - 1], "expected another site, to which there is no path yet")
        self._paths.append(PathSpec(here, there, is_one_way, LinkQuality(**self._parse_options(_PATH_OPTIONS))))

    def _parse_network(self) -> None:
        if self._network is not None:
            self._fail(self._words[0], "duplicate `network` line")
        self._network = LinkQuality(**self._parse_options(_LINK_OPTIONS))

    def _parse_end(self) -> None:
        if self._end is not None:
            self._fail(self._words[0], "duplicate `end` line")
        self._end = self._convert_token(self._take_token("a time"), spelling.read_duration)

    def _parse_at(self) -> None:
        time = self._convert_token(self._take_token("a time"), spelling.read_duration)
        self._actions.append(self._parse_action(time))

    def _parse_every(self) -> None:
        every = self._convert_token(self._take_token("a duration"), lambda word: spelling.read_duration(word, 0.001))
        self._expect_keyword("from")
        start = self._convert_token(self._take_token("a time"), spelling.read_duration)
        self._expect_keyword("to")
        last = self._take_token("a time")
        until = self._convert_token(last, spelling.read_duration)
        if until < start:
            self._fail(last, f"the end is before the start at {spelling.write_duration(start)}")
        word = self._peek()
        action = self._parse_action(start)
        if action.verb not in CLIENT_VERBS:
            self._fail(word or self._words[0], f"only client actions can repeat: NODE {'|'.join(CLIENT_VERBS)} ...")
        self._repeats.append(RepeatedAction(every, until, action))

    def _parse_action(self, time: float) -> Action:
        word = self._take_token("an action")
        if word.text in _VERBS:
            nodes, args = _VERBS[word.text].read(self)
            return Action(time, word.text, nodes, args)
        if word.text != ANY and not _NODE.match(word.text):
            self._fail(word, f"expected NODE {'|'.join(CLIENT_VERBS)}, or one of {', '.join(_VERBS)}")
        self._check_name(word)
        session = self._parse_session() if self.accept_keyword("as") else ""
        verb = self._take_token("a client operation")
        if verb.text not in CLIENT_VERBS:
            self._fail(verb, f"expected one of {', '.join(CLIENT_VERBS)}")
        if verb.text == "get" and not session:
            self._fail(verb, "`get` requires a session: NODE as s1 get KEY")
        if verb.text in SERIES_VERBS and session:
            self._fail(verb, f"`{verb.text}` cannot use a session, which makes one call at a time")
        return Action(time, verb.text, (word.text,), self._parse_client_args(verb.text), session)

    def _parse_session(self) -> str:
        word = self._take_token("the name of a session")
        if not re.fullmatch(r"[A-Za-z0-9-]{1,20}", word.text):
            self._fail(word, "expected a session name of letters and digits, such as s1")
        return word.text

    def _parse_client_args(self, verb: str) -> tuple[Any, ...]:
        key = self.take_text("a key")
        if verb in ("put", "set-lease"):
            return key, self.take_text("a value"), *self._parse_lease()
        if verb == "touch":
            return key, self.take_value("a TTL", lambda text: spelling.read_duration(text, 0.001))
        if verb in ("window-add", "limit"):
            number = self.take_value("a number", spelling.number_reader(1, 1_000_000))
            return key, number, self.take_value("a window", lambda text: spelling.read_duration(text, 0.001))
        if verb == "add":
            return (
                key,
                self._convert_token(self._take_token("an amount"), spelling.read_amount),
                *self._parse_request_id(),
            )
        if verb in SERIES_VERBS:
            count = self.take_value("a number of keys", spelling.number_reader(1, 1_000_000))
            return (key, count, self.take_value("a size", spelling.read_size)) if self._peek() else (key, count)
        if verb in ("set-add", "set-remove"):
            elements = [self.take_text("an element")]
            while self._peek():
                elements.append(self.take_text("an element"))
            return key, *elements
        return (key,)

    def _parse_request_id(self) -> tuple[str, ...]:
        """The optional request id, which makes an increment idempotent."""
        word = self._peek()
        if word is None or word.quoted or not word.text.startswith("id="):
            return ()
        self._next += 1
        return (word.text.removeprefix("id="),)

    def _parse_lease(self) -> tuple[Any, ...]:
        """The `ttl` and `node-bound` options of a value, if any."""
        ttl, node_bound = 0.0, False
        while word := self._peek():
            if not ttl and not word.quoted and word.text.startswith("ttl="):
                self._next += 1
                ttl = self._convert_token(word, lambda text: spelling.read_duration(text.removeprefix("ttl="), 0.001))
            elif not node_bound and self.accept_keyword("node-bound"):
                node_bound = True
            else:
                break
        return (ttl, node_bound) if ttl or node_bound else ()

    # Arguments of actions

    def take_text(self, what: str) -> str:
        """Consume a key or value. `what` names it in error messages."""
        return self._take_token(what).text

    def take_value(self, what: str, read: Callable[[str], Any]) -> Any:
        """Consume a token and convert it with `read`."""
        return self._convert_token(self._take_token(what), read)

    def take_node(self) -> str:
        """Consume the name of a node."""
        word = self._take_token("a node")
        if not _NODE.match(word.text):
            self._fail(word, "expected a node name, such as n1")
        self._check_name(word)
        return word.text

    def take_site(self) -> str:
        """Consume the name of a site."""
        word = self._take_token("a site")
        if word.text not in self._sites:
            self._fail(word, "expected a site that is declared above")
        return word.text

    def take_new_node(self) -> str:
        """Consume the name of a node that joins later."""
        word = self._take_token("a node")
        match = _NODE.match(word.text)
        spec = next((spec for spec in self._clusters if match and spec.name == match[1]), None)
        if match is None or spec is None:
            self._fail(word, "expected a node name in a cluster declared above, such as n6")
        if int(match[2]) <= spec.nodes or word.text in self._joined:
            self._fail(word, "this node already exists; a joining node needs an unused number")
        self._joined.add(word.text)
        return word.text

    def accept_keyword(self, text: str) -> bool:
        """Consume the next token if it is this keyword, and return whether it was."""
        word = self._peek()
        if word is None or word.quoted or word.text != text:
            return False
        self._next += 1
        return True

    def take_groups(self) -> tuple[bool, tuple[tuple[str, ...], ...]]:
        """Consume groups of nodes separated by `|`, or two groups separated by `>`. The flag is true for `>`."""
        groups: list[list[str]] = [[self.take_node()]]
        one_way = False
        while word := self._peek():
            if word.text in ("|", ">") and not word.quoted:
                if (one_way or word.text == ">") and len(groups) > 1:
                    self._fail(word, "expected GROUP | GROUP | ..., or GROUP > GROUP")
                one_way = word.text == ">"
                self._next += 1
                groups.append([])
            groups[-1].append(self.take_node())
        names = [name for group in groups for name in group]
        if len(groups) < 2:
            self._fail(self._words[-1], "a cut needs at least two groups: n1 n2 | n3 n4, or n1 > n2")
        if len(set(names)) < len(names):
            self._fail(self._words[-1], "a node can be in only one group")
        return one_way, tuple(tuple(group) for group in groups)

    def link_options(self) -> tuple[tuple[str, Any], ...]:
        """Consume link options, and return them in the order of the attributes of `LinkQuality`."""
        options = self._parse_options(_LINK_OPTIONS)
        if not options:
            self._fail(
                self._words[-1], f"expected at least one of {', '.join(f'{name}=...' for name in _LINK_OPTIONS)}"
            )
        return tuple((name, options[name]) for name in _LINK_OPTIONS if name in options)

    def at_end(self) -> bool:
        """Whether the line has no further token."""
        return self._peek() is None

    def at_option(self) -> bool:
        """Whether the next token has the form name=value."""
        word = self._peek()
        return word is not None and "=" in word.text

    # Tokens

    def _parse_options(self, known: Mapping[str, _OptionCodec]) -> dict[str, Any]:
        values: dict[str, Any] = {}
        while word := self._peek():
            self._next += 1
            name, equals, value = word.text.partition("=")
            if not equals or name not in known:
                self._fail(word, f"expected one of {', '.join(f'{option}=...' for option in known)}")
            if name in values:
                self._fail(word, f"{name} is given twice")
            values[name] = self._convert_token(_ScenarioToken(value, word.column, word.quoted), known[name].read, word)
        return values

    def _check_name(self, word: _ScenarioToken) -> None:
        self._named.append((self._number, self._line, word))

    def _peek(self) -> _ScenarioToken | None:
        return self._words[self._next] if self._next < len(self._words) else None

    def _take_token(self, what: str) -> _ScenarioToken:
        word = self._peek()
        if word is None:
            line = _quote_excerpt(self._line.strip())
            raise ScheduleError(f"{self._name}, line {self._number}: `{line}` is incomplete: expected {what}")
        self._next += 1
        return word

    def _expect_keyword(self, text: str) -> None:
        word = self._take_token(f"`{text}`")
        if word.text != text:
            self._fail(word, f"expected `{text}`, as in: every 100ms from 1s to 5s any put key{{i}} {{i}}")

    def _convert_token[T](
        self, word: _ScenarioToken, read: Callable[[str], T], shown: _ScenarioToken | None = None
    ) -> T:
        try:
            return read(word.text)
        except spelling.TokenError as problem:
            self._fail(shown or word, str(problem))

    def _fail(self, word: _ScenarioToken, problem: str) -> NoReturn:
        place = f"{self._name}, line {self._number}, column {word.column}"
        raise ScheduleError(f"{place}: `{_quote_excerpt(word.text)}`: {problem}") from None

    def _tokenize_line(self, line: str) -> list[_ScenarioToken]:
        words = []
        index = 0
        while index < len(line):
            if line[index].isspace():
                index += 1
            elif line[index] == "#":
                break
            elif line[index] == '"':
                try:
                    text, end = json.JSONDecoder().raw_decode(line, index)
                except json.JSONDecodeError:
                    self._fail(
                        _ScenarioToken(line[index:], index + 1, quoted=True), "a text ends with a quote, as in JSON"
                    )
                words.append(_ScenarioToken(text, index + 1, quoted=True))
                index = end
            else:
                end = index
                while end < len(line) and not line[end].isspace():
                    end += 1
                words.append(_ScenarioToken(line[index:end], index + 1, quoted=False))
                index = end
        return words


_Read = tuple[tuple[str, ...], tuple[Any, ...]]


class _ActionCodec(NamedTuple):
    read: Callable[[_ScenarioParser], _Read]
    write: Callable[[Action], Iterable[str]]


def _read_node(parser: _ScenarioParser) -> _Read:
    return (parser.take_node(),), ()


def _read_nothing(_: _ScenarioParser) -> _Read:
    return (), ()


def _read_leave(parser: _ScenarioParser) -> _Read:
    return (parser.take_node(),), (True,) if parser.accept_keyword("disk") else ()


def _read_crash(parser: _ScenarioParser) -> _Read:
    return (parser.take_node(),), (parser.accept_keyword("disk"),)


def _read_disk(parser: _ScenarioParser) -> _Read:
    node = parser.take_node()
    if parser.accept_keyword("failing"):
        return (node,), (None,)
    return (node,), (parser.take_value("a duration or `failing`", spelling.read_duration),)


def _read_restore(parser: _ScenarioParser) -> _Read:
    return (parser.take_node(),), (parser.accept_keyword("unmarked"),)


def _read_join(parser: _ScenarioParser) -> _Read:
    name = parser.take_new_node()
    seed = _read_seed(parser)
    return (name,), (*seed, *filter(parser.accept_keyword, (NON_VOTER,)))


def _read_restart(parser: _ScenarioParser) -> _Read:
    return (parser.take_node(),), _read_seed(parser)


def _read_seed(parser: _ScenarioParser) -> tuple[str, ...]:
    return (parser.take_node(),) if parser.accept_keyword("via") else ()


def _format_start(action: Action) -> tuple[str, ...]:
    return *action.nodes, *(word if word == NON_VOTER else f"via {word}" for word in action.args)


def _read_cut(parser: _ScenarioParser) -> _Read:
    one_way, groups = parser.take_groups()
    return (), (one_way, *groups)


def _read_link(parser: _ScenarioParser) -> _Read:
    nodes = [parser.take_node()]
    one_way = parser.accept_keyword(">")
    if one_way or not parser.at_option():
        nodes.append(parser.take_node())
    return tuple(nodes), (one_way, parser.link_options())


def _node_value_reader(what: str, read: Callable[[str], Any]) -> Callable[[_ScenarioParser], _Read]:
    return lambda parser: ((parser.take_node(),), (parser.take_value(what, read),))


def _read_wait(parser: _ScenarioParser) -> _Read:
    node, client = parser.take_node(), parser.take_value("a client", spelling.read_label)
    return (node,), (client, parser.take_value("a number of members", spelling.number_reader(1, 100)))


def _read_conditional(parser: _ScenarioParser) -> _Read:
    node, keys = parser.take_node(), [parser.take_text("a key")]
    while not (is_required := parser.accept_keyword("required")) and not parser.at_end():
        keys.append(parser.take_text("a key"))
    return (node,), (is_required, *dict.fromkeys(keys))


def _read_hold(parser: _ScenarioParser) -> _Read:
    node, name = parser.take_node(), parser.take_text("the name of a lock")
    seconds = parser.take_value("a duration", spelling.read_duration)
    limit = parser.take_value("a limit", int) if parser.accept_keyword("limit") else 1
    return (node,), (name, seconds, limit, next(filter(parser.accept_keyword, ("try", "cancel")), ""))


def _write_hold(action: Action) -> Iterable[str]:
    name, seconds, limit, option = action.args
    words = [
        *action.nodes,
        name,
        spelling.write_duration(seconds),
        *(["limit", str(limit)] if limit != 1 else []),
        option,
    ]
    return filter(None, words)


def _read_session(parser: _ScenarioParser) -> _Read:
    node, key = parser.take_node(), parser.take_text("a key")
    seconds, deletes = parser.take_value("a duration", spelling.read_duration), parser.accept_keyword("delete")
    return (node,), (key, seconds, deletes, next(filter(parser.accept_keyword, ("release", "abandon", "long")), ""))


def _write_session(action: Action) -> Iterable[str]:
    key, seconds, deletes, option = action.args
    return filter(None, [*action.nodes, key, spelling.write_duration(seconds), "delete" * deletes, option])


def _write_conditional(action: Action) -> Iterable[str]:
    is_required, *keys = action.args
    return *action.nodes, *keys, *(["required"] if is_required else [])


def _read_agree(parser: _ScenarioParser) -> _Read:
    return (), (parser.take_value("a duration", spelling.read_duration),)


def _read_swap(parser: _ScenarioParser) -> _Read:
    return (parser.take_node(), parser.take_node()), ()


def _read_sites(parser: _ScenarioParser) -> _Read:
    return (), (parser.take_site(), parser.take_site())


def _read_rot(parser: _ScenarioParser) -> _Read:
    return (parser.take_node(),), (parser.take_text("a key"),)


def _service_codec(*names: str, flag: str = "") -> _ActionCodec:
    """The codec of `NODE SERVICE`, followed by further names and an optional flag."""

    def read(parser: _ScenarioParser) -> _Read:
        node, words = (
            parser.take_node(),
            [parser.take_value(what, spelling.read_label) for what in ("a service", *names)],
        )
        return (node,), (*words, parser.accept_keyword(flag)) if flag else tuple(words)

    return _ActionCodec(
        read, lambda action: (*action.nodes, *(flag if one is True else one for one in action.args if one))
    )


def _read_renew(parser: _ScenarioParser) -> _Read:
    node, service = parser.take_node(), parser.take_value("a service", spelling.read_label)
    return (node,), (service, parser.take_value("a TTL", lambda word: spelling.read_duration(word, 1.0)))


def _write_nodes(action: Action) -> Iterable[str]:
    return action.nodes


def _write_cut(action: Action) -> Iterable[str]:
    one_way, *groups = action.args
    return (f" {'>' if one_way else '|'} ".join(" ".join(group) for group in groups),)


def _write_link(action: Action) -> Iterable[str]:
    one_way, options = action.args
    names = " > ".join(action.nodes) if one_way else " ".join(action.nodes)
    return names, *(f"{name}={_LINK_OPTIONS[name].write(value)}" for name, value in options)


def _write_valued(write: Callable[[Any], str]) -> Callable[[Action], Iterable[str]]:
    return lambda action: (*action.nodes, *(write(value) for value in action.args))


_VERBS = {
    "crash": _ActionCodec(_read_crash, lambda action: (*action.nodes, "disk") if action.args[0] else action.nodes),
    "restart": _ActionCodec(_read_restart, _format_start),
    "snapshot": _ActionCodec(_read_node, _write_nodes),
    "restore": _ActionCodec(
        _read_restore, lambda action: (*action.nodes, "unmarked") if action.args[0] else action.nodes
    ),
    "pause": _ActionCodec(_read_node, _write_nodes),
    "resume": _ActionCodec(_read_node, _write_nodes),
    "forget": _ActionCodec(_read_node, _write_nodes),
    "cut": _ActionCodec(_read_cut, _write_cut),
    "heal": _ActionCodec(_read_nothing, _write_nodes),
    "link": _ActionCodec(_read_link, _write_link),
    "down": _ActionCodec(_read_sites, _write_valued(str)),
    "up": _ActionCodec(_read_sites, _write_valued(str)),
    "nat-reset": _ActionCodec(lambda parser: ((), (parser.take_site(),)), _write_valued(str)),
    "slow": _ActionCodec(
        _node_value_reader("a duration", spelling.read_duration), _write_valued(spelling.write_duration)
    ),
    "disk": _ActionCodec(
        _read_disk, _write_valued(lambda seconds: "failing" if seconds is None else spelling.write_duration(seconds))
    ),
    "skew": _ActionCodec(_node_value_reader("a jump", spelling.read_signed), _write_valued(spelling.write_signed)),
    "drift": _ActionCodec(_node_value_reader("a rate", spelling.read_rate), _write_valued(spelling.write_number)),
    "join": _ActionCodec(_read_join, _format_start),
    "leave": _ActionCodec(_read_leave, lambda action: (*action.nodes, "disk") if action.args else action.nodes),
    "rot": _ActionCodec(_read_rot, _write_valued(spelling.quote_word)),
    "swap": _ActionCodec(_read_swap, _write_nodes),
    "hold": _service_codec("a worker", flag="draining"),
    "release": _service_codec("a worker", flag="sent-away"),
    "renew": _ActionCodec(
        _read_renew, lambda action: (*action.nodes, action.args[0], spelling.write_duration(action.args[1]))
    ),
    "deregister": _service_codec(flag="node"),
    "unhealthy": _service_codec(),
    "register": _service_codec("a role", flag="heartbeat"),
    "unregister": _service_codec("a role"),
    "fail": _service_codec("a role"),
    "attach": _service_codec(),
    **dict.fromkeys(("announce-restart", "downgrade", "upgrade"), _ActionCodec(_read_node, _write_nodes)),
    "write": _ActionCodec(_node_value_reader("a client", spelling.read_label), _write_valued(str)),
    "write-event": _ActionCodec(_node_value_reader("a client", spelling.read_label), _write_valued(str)),
    "wait-for-copies": _ActionCodec(_read_wait, _write_valued(str)),
    "retire": _ActionCodec(
        _node_value_reader("a timeout", spelling.read_duration), _write_valued(spelling.write_duration)
    ),
    HOLD_VERB: _ActionCodec(_read_hold, _write_hold),
    SESSION_VERB: _ActionCodec(_read_session, _write_session),
    **dict.fromkeys(CONDITION_VERBS, _ActionCodec(_read_conditional, _write_conditional)),
    **dict.fromkeys(
        ("declare", "reload", "resolve"), _ActionCodec(lambda parser: (parser.take_nodes(), ()), _write_nodes)
    ),
    **dict.fromkeys(("readdress", "forget-absent"), _ActionCodec(_read_node, _write_nodes)),
    **dict.fromkeys(
        ("claim", "move"), _ActionCodec(_node_value_reader("a zone", spelling.read_label), _write_valued(str))
    ),
    "agree": _ActionCodec(_read_agree, _write_valued(spelling.write_duration)),
    "check": _ActionCodec(_read_nothing, _write_nodes),
}


def format_action(action: Action) -> str:
    """Format an action, without its time."""
    if action.verb in CLIENT_VERBS:
        session = ["as", action.session] if action.session else []
        words = [action.nodes[0], *session, action.verb, *_format_client_args(action)]
    else:
        words = [action.verb, *_VERBS[action.verb].write(action)]
    return " ".join(words)


def _format_client_args(action: Action) -> list[str]:
    """Format the arguments of a client operation."""
    if action.verb == "add":
        key, amount, *request = action.args
        return [spelling.quote_word(key), str(amount), *(f"id={request_id}" for request_id in request)]
    if action.verb == "touch":
        return [spelling.quote_word(action.args[0]), spelling.write_duration(action.args[1])]
    if action.verb in ("window-add", "limit"):
        key, number, window = action.args
        return [spelling.quote_word(key), str(number), spelling.write_duration(window)]
    if action.verb not in ("put", "set-lease"):
        return [spelling.quote_word(str(arg)) for arg in action.args]
    key, text, *lease = action.args
    ttl, node_bound = lease or (0.0, False)
    words = [spelling.quote_word(key), spelling.quote_word(text)]
    return [*words, *([f"ttl={spelling.write_duration(ttl)}"] if ttl else []), *(["node-bound"] if node_bound else [])]


def format(schedule: Schedule) -> str:  # noqa: A001 - the counterpart of parse
    """Format a schedule as text that `parse` accepts."""
    lines = [f"# {schedule.title}"] if schedule.title else []
    for spec in schedule.clusters:
        name = [] if spec.name == "n" else [spec.name]
        options = _format_options(spec, default_spec(spec.nodes, spec.name, spec.profile), _CLUSTER_OPTIONS)
        lines.append(" ".join(["cluster", *name, str(spec.nodes), *options]))
    changed = _format_options(schedule.network, LinkQuality(), _LINK_OPTIONS)
    if changed:
        lines.append(" ".join(["network", *changed]))
    for site in schedule.sites:
        lists = [" ".join([word, *nodes]) for word, name in _SITE_LISTS.items() if (nodes := getattr(site, name))]
        lines.append(
            " ".join(
                [
                    "site",
                    site.name,
                    *site.nodes,
                    *(["private"] if site.is_private else []),
                    *([NON_VOTER] if site.is_branch else []),
                    *lists,
                ]
            )
        )
    for here, there, is_one_way, quality in schedule.paths:
        options = _format_options(quality, LinkQuality(), _PATH_OPTIONS)
        lines.append(" ".join(["path", here, *([">"] if is_one_way else []), there, *options]))
    for every, until, action in schedule.repeats:
        span = f"from {spelling.write_duration(action.time)} to {spelling.write_duration(until)}"
        lines.append(f"every {spelling.write_duration(every)} {span} {format_action(action)}")
    lines += [f"at {spelling.write_duration(action.time):<7} {format_action(action)}" for action in schedule.actions]
    return "\n".join([*lines, f"end {spelling.write_duration(schedule.end)}", ""])


def _format_options(value: Any, default: Any, options: Mapping[str, _OptionCodec]) -> list[str]:
    names = [item.name for item in fields(value) if item.name in options]
    return [
        f"{name}={options[name].write(getattr(value, name))}"
        for name in names
        if getattr(value, name) != getattr(default, name)
    ]
