"""The Jinja environment of `gossip-grpc template`, and how stored values appear in it. It reads no cluster data."""

from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

from jinja2 import Environment, FunctionLoader, StrictUndefined, TemplateSyntaxError, Undefined
from jinja2.loaders import split_template_path

from gossip_grpc.cli.template_filters import dump_json, haproxy, nginx, quote
from gossip_grpc.common import input_files, paths


class TemplateError(Exception):
    """The template is invalid, the file could not be replaced, or a command failed."""


class MissingKey(Undefined):
    """A missing key. It is falsy, equals none and is null in JSON, but rendering it as text raises an error."""

    __slots__ = ()
    __str__ = StrictUndefined.__str__
    __int__ = __float__ = None  # type: ignore[assignment]  # makes `int` and `float` use their defaults
    __hash__ = Undefined.__hash__

    def __eq__(self, other: object) -> bool:
        return other is None or isinstance(other, MissingKey)


class _DecodedText(str):
    """A value that was stored as bytes and is valid UTF-8."""

    __slots__ = ()

    def decode(self, *_: str) -> str:
        """Return the text itself, for templates that expect bytes."""
        return self


class _BinaryValue(bytes):
    """A value that is not UTF-8. A template may inspect it, but not render it."""

    key = ""

    def __str__(self) -> str:
        raise ValueError(f"the value of the key {self.key!r} is not valid UTF-8. Store it as text with `kv put`")


def wrap_value(key: str, value: str | bytes) -> str | bytes:
    """Wrap a stored value so that a template renders it as text."""
    if isinstance(value, str):
        return value
    try:
        return _DecodedText(value, "utf-8-sig")
    except UnicodeDecodeError:
        binary = _BinaryValue(value)
        binary.key = key
        return binary


def _json_default(value: object) -> None:
    """Encode a missing key as null for the `tojson` filter, and reject other unsupported types."""
    if not isinstance(value, MissingKey):
        raise TypeError(f"{value} is not text, a number or a list")


class _Environment(Environment):
    """Explains the errors with which Jinja and Python refuse deep nesting, also in an included file."""

    def compile(
        self, source: Any, name: str | None = None, filename: str | None = None, *more: Any, **options: Any
    ) -> Any:
        try:
            return super().compile(source, name, filename, *more, **options)
        except (RecursionError, SyntaxError, MemoryError) as error:  # the last is an overflow of Python's parser
            if isinstance(error, SyntaxError) and not error.msg.startswith("too many"):
                raise TemplateError(f"{filename} cannot be compiled: {error.msg}") from None
            raise TemplateError(
                f"{filename} is nested too deeply; move inner blocks into macros, and split long expressions"
            ) from None


def compile_template(path: Path, functions: Iterable[Callable[..., object]]) -> Callable[[], str]:
    """Compile the template. Data from the cluster is only ever inserted as text, never evaluated."""

    def load(name: str) -> tuple[str, str, Callable[[], bool]] | None:
        file = path.parent.joinpath(*split_template_path(name))
        if not paths.is_file(file):
            return None
        changed = file.stat().st_mtime
        if not (text := input_files.read_text(file)).strip() and name == path.name:
            raise TemplateError(f"{path} is empty, as if writing it had failed")
        return text, str(file), lambda: paths.is_file(file) and file.stat().st_mtime == changed

    environment = _Environment(
        loader=FunctionLoader(load),
        undefined=StrictUndefined,
        finalize=lambda value: "" if value is None else value,
        keep_trailing_newline=True,
        trim_blocks=True,
    )
    for function in functions:
        environment.globals[function.__name__] = function
    environment.tests["none"] = lambda value: value is None or isinstance(value, MissingKey)
    environment.policies["json.dumps_kwargs"] = {"sort_keys": True, "default": _json_default}
    environment.policies["json.dumps_function"] = dump_json
    environment.filters.update(quote=quote, nginx=nginx, haproxy=haproxy)
    try:
        template = environment.get_template(path.name)
    except TemplateSyntaxError as error:
        raise TemplateError(
            f"{path}, line {error.lineno}: {error.message}. Templates use Jinja syntax, "
            "so a Go template of consul-template must be rewritten"
        ) from None
    except OSError:
        raise TemplateError(f"{path} is not a readable file") from None

    def render() -> str:
        try:
            return template.render()
        except RecursionError:
            raise TemplateError("its includes or macros are nested too deeply; check that they end") from None

    return render
