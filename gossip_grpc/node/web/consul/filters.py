"""The `filter` parameter: expressions of go-bexpr 0.1, which select among JSON documents. It knows no endpoint.

    expression  = conjunction {"or" conjunction}
    conjunction = term {"and" term}
    term        = "not" term | "(" expression ")" | comparison
    comparison  = selector ("==" | "!=" | ["not"] "contains") value | value ["not"] "in" selector
                | selector "is" ["not"] "empty"
    selector    = name {"." name | "[" string "]"}
    value       = selector | number | string

A selector that passes through a list holds if it holds for any element, so `Checks.Status != passing` is not the
negation of `Checks.Status == passing`. `matches` is rejected, because a regular expression could stall the node.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from gossip_grpc.errors import LocalError

type Predicate = Callable[[Any], bool]

MAX_LENGTH, MAX_NESTING, MAX_COMPARISONS = 4096, 32, 100
"""These bound the work for each document, and the depth of recursion."""

ANY_KEY = "*"
"""The only key in the shape of a map whose values are not strings."""

_SPACE = r"[ \t\r\n]"
_STRING = r'`[^`]*`|"[^"\n]*"'
_NAME = r"[a-zA-Z][a-zA-Z0-9_]*+"
_STEP = re.compile(rf"\.?({_NAME})|\[{_SPACE}*({_STRING}){_SPACE}*\]")
_SELECTOR = re.compile(rf"{_NAME}(?:\.{_NAME}|\[{_SPACE}*(?:{_STRING}){_SPACE}*\])*+")
_VALUE = re.compile(rf"{_SELECTOR.pattern}|{_STRING}|-?(?:0|[1-9][0-9]*)(?:\.[0-9]+)?(?={_SPACE}|\)|\Z)")
_OPERATOR = re.compile(
    rf"{_SPACE}*[=!]={_SPACE}*"
    rf"|{_SPACE}+(?:(?:not{_SPACE}+)?(?:in|contains|matches){_SPACE}+|is{_SPACE}+(?:not{_SPACE}+)?empty)"
)
_OR, _AND = (re.compile(rf"{_SPACE}+{word}{_SPACE}+") for word in ("or", "and"))
_NOT = re.compile(rf"not{_SPACE}++(?!in{_SPACE})")  # in `not in Tags`, the word is a value
_OPEN, _CLOSE = re.compile(rf"\({_SPACE}*"), re.compile(rf"{_SPACE}*\)")
_START, _END = re.compile(rf"{_SPACE}*"), re.compile(rf"{_SPACE}*\Z")

_ESCAPE = re.compile(rb"\\(?:[abfnrtv\\]|x[0-9a-fA-F]{2}|[0-3][0-7]{2}|(u[0-9a-fA-F]{4}|U[0-9a-fA-F]{8}))?")
_INTEGER = re.compile(r"[+-]?(?:(0[0-7]{1,22})|0[xX][0-9a-fA-F]{1,16}|0|[1-9][0-9]{0,18})")
_BOOLEANS = dict.fromkeys(("1", "t", "T", "true", "TRUE", "True"), True)
_BOOLEANS |= dict.fromkeys(("0", "f", "F", "false", "FALSE", "False"), False)


def parse_filter(text: str, shape: Mapping[str, object]) -> Callable[[Mapping[str, object]], bool]:
    """Return the test of whether a document passes a filter. Every document passes the empty filter.

    Args:
        text: the expression.
        shape: a sample document, whose keys are the known selectors. A nested dict is a struct, an empty dict is a
            map of strings, and `{ANY_KEY: sample}` is a map of other values. A list holds one sample element, and a
            string, integer or Boolean gives its type. A field that a document omits, or has as null, counts as empty.

    Raises:
        LocalError: the expression is malformed, too large, or does not fit the shape.
    """
    if len(text) > MAX_LENGTH:
        raise _error(f"is longer than {MAX_LENGTH} characters; shorten it")
    return _Parser(text, shape).parse() if text else lambda _: True


class _Parser:
    def __init__(self, text: str, shape: Mapping[str, object]) -> None:
        self._text = text
        self._shape = shape
        self._position = 0
        self._comparisons = 0

    def parse(self) -> Predicate:
        self._accept(_START)
        predicate = self._parse_expression(0)
        self._expect(_END, "`and`, `or` or the end")
        return predicate

    def _parse_expression(self, depth: int) -> Predicate:
        parts = [self._parse_conjunction(depth)]
        while self._accept(_OR):
            parts.append(self._parse_conjunction(depth))
        return parts[0] if len(parts) == 1 else lambda document: any(part(document) for part in parts)

    def _parse_conjunction(self, depth: int) -> Predicate:
        parts = [self._parse_term(depth)]
        while self._accept(_AND):
            parts.append(self._parse_term(depth))
        return parts[0] if len(parts) == 1 else lambda document: all(part(document) for part in parts)

    def _parse_term(self, depth: int) -> Predicate:
        if depth > MAX_NESTING:
            raise _error(f"nests more than {MAX_NESTING} levels; simplify it")
        is_negated = False
        while self._accept(_NOT):
            is_negated = not is_negated
        if self._accept(_OPEN):
            term = self._parse_expression(depth + 1)
            self._expect(_CLOSE, "`and`, `or` or a closing parenthesis")
        else:
            term = self._parse_comparison()
        return (lambda document: not term(document)) if is_negated else term

    def _parse_comparison(self) -> Predicate:
        self._comparisons += 1
        if self._comparisons > MAX_COMPARISONS:
            raise _error(f"has more than {MAX_COMPARISONS} comparisons; simplify it")
        left = self._expect(_VALUE, "a selector or a value")
        words = self._expect(_OPERATOR, "an operator, such as ==, in, contains or is empty").split()
        match words[-1]:
            case "matches":
                raise _error("uses `matches`, which is not supported; use `contains` or == instead")
            case "in":
                operator, selector, value = "contains", self._expect(_SELECTOR, "a selector"), left
            case "empty":
                operator, selector, value = "is empty", left, '""'
            case word:
                operator, selector, value = word.replace("!", "="), left, self._expect(_VALUE, "a value")
        if not _SELECTOR.fullmatch(selector):
            raise _error(f"has {selector[:80]!r} in place of a selector; put the selector before the operator")
        comparison = _Comparison(selector, operator, _read_value(value), is_negated=words[0] == "!=" or "not" in words)
        return comparison.compile(_split_selector(selector), self._shape)

    def _accept(self, pattern: re.Pattern[str]) -> re.Match[str] | None:
        if found := pattern.match(self._text, self._position):
            self._position = found.end()
        return found

    def _expect(self, pattern: re.Pattern[str], description: str) -> str:
        if not (found := self._accept(pattern)):
            raise _error(f"is malformed after {self._position} characters; expected {description}")
        return found[0]


class _Comparison:
    def __init__(self, selector: str, operator: str, value: str, *, is_negated: bool) -> None:
        self._selector = selector[:80]
        self._operator = operator
        self._value = value
        self._is_negated = is_negated

    def compile(self, path: Sequence[str], shape: object) -> Predicate:
        """Return the test of a value with this shape, inside which the path leads to the compared value."""
        if not path:
            test = self._compile_test(shape)
            return (lambda found: not test(found)) if self._is_negated else test
        if isinstance(shape, list) and shape and isinstance(shape[0], Mapping):
            test = self.compile(path, shape[0])
            return lambda found: any(map(test, found or ()))
        name = path[0]
        if isinstance(shape, Mapping) and _is_map(shape):
            test = self.compile(path[1:], shape.get(ANY_KEY, ""))
            # A missing key is empty, but unlike an empty string it equals and contains nothing.
            if_missing = (self._operator == "is empty") != self._is_negated
            return lambda found: test(found[name]) if found and name in found else if_missing
        if isinstance(shape, Mapping) and name in shape:
            test = self.compile(path[1:], shape[name])
            return lambda found: test(found.get(name) if found else None)
        hint = f"use one of {', '.join(shape)}" if isinstance(shape, Mapping) else "remove that part"
        raise _error(f"has the unknown selector {self._selector!r}; instead of {name[:80]!r}, {hint}")

    def _compile_test(self, shape: object) -> Predicate:
        is_map = isinstance(shape, Mapping) and _is_map(shape)
        match self._operator, shape:
            case "==", str() | int():
                wanted, empty = self._convert(shape), type(shape)()
                return lambda found: (found or empty) == wanted
            case "contains", str():
                return lambda found: self._value in (found or "")
            case "contains", [] | [str() | int()]:
                element = self._convert(next(iter(shape), ""))
                return lambda found: element in (found or ())
            case "contains", _ if is_map:
                return lambda found: self._value in (found or ())
            case "is empty", _ if is_map or isinstance(shape, list):
                return lambda found: not found
        raise _error(
            f"applies `{self._operator}` to {self._selector!r}; use == for a string, a number or a Boolean, "
            "`contains` for a string, a list or a map, and `is empty` for a list or a map"
        )

    def _convert(self, sample: object) -> object:
        if isinstance(sample, str):
            return self._value
        if isinstance(sample, bool):
            if self._value in _BOOLEANS:
                return _BOOLEANS[self._value]
        elif number := _INTEGER.fullmatch(self._value):
            return int(self._value, 8 if number[1] else 0)
        expected = "true or false" if isinstance(sample, bool) else "an integer"
        raise _error(f"compares {self._selector!r} with {self._value[:80]!r}; expected {expected}")


def _is_map(shape: Mapping[str, object]) -> bool:
    return not shape or ANY_KEY in shape


def _split_selector(selector: str) -> list[str]:
    return [name or _unquote(string) for name, string in _STEP.findall(selector)]


def _read_value(text: str) -> str:
    """A value without quotes is the text itself, and never refers to a field."""
    if text[0] in '`"':
        return _unquote(text)
    return ".".join(_split_selector(text)) if text[0].isalpha() else text


def _unquote(literal: str) -> str:
    """Read a string of Go, in which the escapes by number are bytes of UTF-8."""
    if literal[0] == "`":
        return literal[1:-1].replace("\r", "")
    try:
        return _ESCAPE.sub(_unescape, literal[1:-1].encode()).decode(errors="surrogateescape")
    except UnicodeError:
        raise _error(f"has an invalid escape in {literal[:80]!r}; put the string in backquotes instead") from None


def _unescape(escape: re.Match[bytes]) -> bytes:
    """A backslash that starts no escape raises UnicodeError, as does a number that is no character."""
    return escape[0].decode("unicode_escape").encode("utf-8" if escape[1] else "latin-1")


def _error(problem: str) -> LocalError:
    return LocalError(f"filter {problem}", field="filter")
