"""Parses the two syntaxes of Consul's files and policies, HCL 1 and JSON, into the same values.

Python's libraries for HCL misread such files without an error: one drops a repeated block, the other changes escapes.

| text | value |
| --- | --- |
| `a = 1`, `a = "x"`, `a = true`, `a = [1, 2]`, a heredoc | the same in Python |
| `a { b = 1 }`, `a = { b = 1 }` | `{"a": {"b": 1}}` |
| `a "x" { b = 1 }` | `{"a": {"x": {"b": 1}}}` |
| a block or a list that is repeated | one list of all their items |
| any other name that is repeated, and any in a `.json` file | the last value, as in Consul |

`${...}` stays text. No error quotes the input, which can have secrets.
"""

import json
import re
from collections.abc import Iterable, Iterator
from typing import Any

from gossip_grpc.common.input_files import describe_character
from gossip_grpc.errors import ConfigError

MAX_CHARACTERS, MAX_DEPTH = 4 << 20, 32

_TOKEN = re.compile(
    r"""(?P<space>(?:[ \t\r\n]++|(?:\#|//)[^\n]*+|/\*.*?\*/)++)
      | (?P<heredoc><<(?P<dash>-?)(?P<mark>\w++)\n)
      | (?P<number>-?(?:0[xX][0-9a-fA-F]++|[0-9]++(?:\.[0-9]*+)?+(?:[eE][-+]?[0-9]++)?+))(?![\w.])
      | (?P<word>[^\W\d][\w.-]*+)
      | (?P<sign>[][{}=,"])""",
    re.VERBOSE | re.DOTALL,
)
_STRING_PART = re.compile(
    r"""(?P<text>[^"\\\n$]++|\$(?!\{)) | \\(?P<letter>[abfnrtv\\"]) | (?P<end>") | (?P<variable>\$\{)
      | \\(?P<octal>[0-3][0-7]{2}) | \\x(?P<byte>[0-9a-fA-F]{2}) | \\(?P<code>u[0-9a-fA-F]{4}|U[0-9a-fA-F]{8})""",
    re.VERBOSE,
)
_LETTERS = dict(zip('abfnrtv\\"', '\a\b\f\n\r\t\v\\"', strict=True))
_BRACE = re.compile("[{}]")
_JSON_STRUCTURE = re.compile(r'"(?:[^"\\]++|\\.)*+"?|[][{}\n]', re.DOTALL)


class Block(dict[str, Any]):
    """An object, which knows the line on which it starts."""

    def __init__(self, line: int, items: Iterable[tuple[str, Any]] = ()) -> None:
        super().__init__(items)
        self.line = line

    def add(self, name: str, value: object) -> None:
        """Set a name as HCL does, which joins repeated blocks and lists."""
        if isinstance(known := self.get(name), list | Block) and isinstance(value, list | Block):
            self[name] = known = known if isinstance(known, list) else [known]
            known.extend(value if isinstance(value, list) else [value])
        else:
            self[name] = value


def parse(name: str, text: str) -> Block:
    """Parse HCL, or JSON if the text starts with a brace. `name` is used in errors.

    Raises:
        ConfigError: the text is invalid, too long, or nested too deeply. The message has the line.
    """
    if len(text) > MAX_CHARACTERS:
        raise ConfigError(f"{name}: is larger than the maximum of {MAX_CHARACTERS >> 20} MiB; split it")
    if name.endswith(".json") or text.lstrip().startswith("{"):
        return _parse_json(name, text)
    return _Parser(name, text.replace("\r\n", "\n")).read_block(0)


def list_blocks(value: object) -> list[Block] | None:
    """Return the objects of a value that is one, a list of some, or absent. None if it is anything else."""
    found: list[Any] = [] if value is None else value if isinstance(value, list) else [value]
    return found if all(isinstance(one, Block) for one in found) else None


def _parse_json(name: str, text: str) -> Block:
    lines = iter(list(_iter_object_lines(name, text)))

    def build_block(pairs: list[tuple[str, Any]]) -> Block:
        block = Block(next(lines))
        for pair in pairs:
            (block.__setitem__ if name.endswith(".json") else block.add)(*pair)
        return block

    try:
        found = json.loads(text, object_pairs_hook=build_block)
    except json.JSONDecodeError as error:
        problem = error.msg.removesuffix(" at") + describe_character(text, error.pos)
        raise ConfigError(f"{name}, line {error.lineno}: is not valid JSON ({problem})") from None
    except ValueError:
        raise ConfigError(f"{name}: is not valid JSON (a number has too many digits)") from None
    if not isinstance(found, Block):
        raise ConfigError(f"{name}, line 1: must be a JSON object, in braces")
    return found


def _iter_object_lines(name: str, text: str) -> Iterator[int]:
    """Yield the first line of each object, in the order in which they end, which is that of the decoder's hook."""
    line, opened = 1, []
    for found in _JSON_STRUCTURE.finditer(text):
        if found[0] == "\n":
            line += 1
        elif found[0] in ("{", "["):
            opened.append(line)
            if len(opened) > MAX_DEPTH:
                raise ConfigError(f"{name}, line {line}: is nested more than {MAX_DEPTH} levels deep")
        elif found[0] in ("}", "]") and opened:
            start = opened.pop()
            if found[0] == "}":
                yield start


class _Parser:
    """A recursive descent parser. The current token starts at `_start`, and is None at the end of the text."""

    def __init__(self, name: str, text: str) -> None:
        self._name, self._text = name, text
        self._start, self._line = 0, 1
        self._token: re.Match[str] | None = None
        self._move_to(0)

    def read_block(self, depth: int) -> Block:
        """Read the items of the document, or those after an opening brace."""
        block = Block(self._line)
        if depth:
            self._skip()
        while not self._accept("}") if depth else self._token is not None:
            if self._token is None:
                raise self._error(f"the block from line {block.line} has no closing brace")
            block.add(self._read_name(), self._read_item(depth + 1))
            self._accept(",")
        return block

    def _read_name(self) -> str:
        if self._is_at('"'):
            return self._read_string()
        if self._token is None or self._token.lastgroup != "word":
            raise self._error("expected a name")
        return self._skip()

    def _read_item(self, depth: int) -> Any:
        """Read what follows a name: a value, a block, or a block with labels."""
        self._check_depth(depth)
        if self._accept("=") or self._is_at("{"):
            return self._read_value(depth)
        line = self._line
        if self._token is None or not (self._is_at('"') or self._token.lastgroup == "word"):
            raise self._error("expected = or {")
        label = self._read_name()
        if self._is_at("="):
            raise self._error("expected = or { after the name before this one", line)
        return Block(line, [(label, self._read_item(depth + 1))])

    def _read_value(self, depth: int) -> Any:
        self._check_depth(depth)
        token = self._token
        if self._is_at("{"):
            return self.read_block(depth)
        if self._is_at("["):
            return self._read_list(depth)
        if self._is_at('"'):
            return self._read_string()
        if token is not None and token["heredoc"]:
            return self._read_heredoc(token)
        if token is not None and token["number"]:
            return self._read_number(token[0])
        if token is not None and token["word"] in ("true", "false"):
            return self._skip() == "true"
        raise self._error("expected a value; put text in double quotes")

    def _read_list(self, depth: int) -> list[Any]:
        items, line = [], self._line
        self._skip()
        while not self._accept("]"):
            items.append(self._read_value(depth + 1))
            if not (self._accept(",") or self._is_at("]")):
                raise self._error(f"expected a comma or ] in the list from line {line}")
        return items

    def _read_number(self, text: str) -> float:
        digits = text.removeprefix("-")
        try:
            if digits.isdecimal() or digits[:2] in ("0x", "0X"):
                found: float = int(text, 8 if digits.isdecimal() and digits.startswith("0") else 0)
            else:
                found = float(text)
        except ValueError:
            raise self._error("the number is too long, or has a leading zero and is not octal") from None
        self._skip()
        return found

    def _read_string(self) -> str:
        """Octal and hexadecimal escapes stand for bytes, as in Go, so the result is decoded last."""
        data, at = bytearray(), self._start + 1
        try:
            while (part := _STRING_PART.match(self._text, at)) is not None and not part["end"]:
                at = self._find_variable_end(at) if part["variable"] else part.end()
                if part["octal"] or part["byte"]:
                    data.append(int(part["octal"], 8) if part["octal"] else int(part["byte"], 16))
                elif part["code"]:
                    data += chr(int(part["code"][1:], 16)).encode()
                else:
                    data += (_LETTERS.get(part["letter"]) or self._text[part.start() : at]).encode()
            found = data.decode()
        except ValueError, OverflowError:
            raise self._error("the escapes of a string are not valid Unicode") from None
        if part is None:
            is_escape = self._text.startswith("\\", at)
            raise self._error(
                "unknown escape; write a backslash twice" if is_escape else "a string has no closing quote"
            )
        self._move_to(part.end())
        return found

    def _find_variable_end(self, start: int) -> int:
        depth = 0
        for brace in _BRACE.finditer(self._text, start):
            if not (depth := depth + (1 if brace[0] == "{" else -1)):
                return brace.end()
        raise self._error("${ has no closing brace")

    def _read_heredoc(self, token: re.Match[str]) -> str:
        """With `<<-`, the lines lose the indentation of the closing mark, if all have it."""
        closing = re.compile(rf"^([ \t]*+){token['mark']}$", re.MULTILINE)
        if (end := closing.search(self._text, token.end())) is None:
            raise self._error("a heredoc has no closing mark on a line of its own")
        lines, indent = self._text[token.end() : end.start()].split("\n")[:-1], end[1]
        if token["dash"] and all(line.startswith(indent) for line in lines):
            lines = [line.removeprefix(indent) for line in lines]
        self._move_to(end.end())
        return "".join(f"{line}\n" for line in lines) + ("" if token["dash"] else indent)

    def _is_at(self, sign: str) -> bool:
        return self._token is not None and self._token["sign"] == sign

    def _accept(self, sign: str) -> bool:
        return self._is_at(sign) and bool(self._skip())

    def _skip(self) -> str:
        """Return the current token's text, and go to the next token."""
        assert self._token is not None  # noqa: S101  each caller has looked at it
        text = self._token[0]
        self._move_to(self._token.end())
        return text

    def _move_to(self, at: int) -> None:
        if (token := _TOKEN.match(self._text, at)) is not None and token["space"]:
            token = _TOKEN.match(self._text, at := token.end())
        self._line += self._text.count("\n", self._start, at)
        self._start, self._token = at, token
        if token is None and self._text.startswith("/*", at):
            raise self._error("a comment has no closing */")
        if token is None and self._text.startswith("<<", at):
            raise self._error("the mark of a heredoc, such as <<EOF, must end its line, without spaces")
        if token is None and at < len(self._text):
            raise self._error(f"unexpected character{describe_character(self._text, at)}; put text in double quotes")

    def _check_depth(self, depth: int) -> None:
        if depth > MAX_DEPTH:
            raise ConfigError(f"{self._name}, line {self._line}: is nested more than {MAX_DEPTH} levels deep")

    def _error(self, problem: str, line: int = 0) -> ConfigError:
        return ConfigError(f"{self._name}, line {line or self._line}: is not valid HCL ({problem})")
