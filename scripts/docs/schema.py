"""Generates the tables of docs/api.md, and the site's page of messages, from the schema and its comments."""

import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from functools import cache
from importlib import import_module
from pathlib import Path

from google.protobuf.descriptor_pb2 import DescriptorProto, FieldDescriptorProto, FileDescriptorProto, FileDescriptorSet

from gossip_grpc.gen.comments import COMMENTS
from gossip_grpc.process.config.node_settings import SETTINGS
from scripts.docs.tables import first_sentence, no_settings

SCHEMA = Path(__file__).resolve().parents[2] / "proto"

# Path elements in source info, which are field numbers of descriptor.proto.
_MESSAGES, _ENUMS, _SERVICES, _PARTS = 4, 5, 6, 2


def methods(stem: str) -> Iterator[list[str]]:
    """The methods of a file's service, each with its summary and links to its request and response."""
    file = _files()[stem]
    comments = _comments(file)
    for number, method in enumerate(file.service[0].method):
        yield [
            f"`{method.name}`",
            first_sentence(comments[_SERVICES, 0, _PARTS, number]),
            "stream of " * method.client_streaming + _link(method.input_type, "api-messages.md"),
            "stream of " * method.server_streaming + _link(method.output_type, "api-messages.md"),
        ]


def messages() -> Iterator[str]:
    """The lines that describe all messages and enums for clients, file by file.

    They come from the committed stubs, so that building the site needs no protoc.
    """
    for name in sorted(COMMENTS):
        stem = Path(name).stem
        if stem.startswith("peer"):
            continue
        file = FileDescriptorProto.FromString(
            import_module(f"gossip_grpc.gen.gossip.v1.{stem}_pb2").DESCRIPTOR.serialized_pb
        )
        comments = {path: " ".join(comment.split()) for path, comment in COMMENTS[name].items()}
        yield from (f"## {stem}.proto", "")
        for number, message in enumerate(file.message_type):
            yield from (f"### {message.name}", "", comments[_MESSAGES, number], "")
            if message.field:
                yield from ("| field | type | description |", "| --- | --- | --- |")
                for place, field in enumerate(message.field):
                    text = comments[_MESSAGES, number, _PARTS, place].replace("|", r"\|")
                    yield f"| `{field.name}` | {_describe_type(field, message)} | {text} |"
                yield ""
        for number, enum in enumerate(file.enum_type):
            yield from (
                f"### {enum.name}",
                "",
                comments[_ENUMS, number],
                "",
                "| value | description |",
                "| --- | --- |",
            )
            for place, value in enumerate(enum.value):
                yield f"| `{value.name}` | {comments[_ENUMS, number, _PARTS, place]} |"
            yield ""


def _describe_type(field: FieldDescriptorProto, message: DescriptorProto) -> str:
    """The type of a field as the schema declares it, such as `repeated string`."""
    for entry in message.nested_type:
        if entry.options.map_entry and field.type_name.endswith(f".{message.name}.{entry.name}"):
            return "map of " + " to ".join(_describe_type(part, entry) for part in entry.field)
    scalar = FieldDescriptorProto.Type.Name(field.type).removeprefix("TYPE_").lower()
    name = _link(field.type_name) if field.type_name else scalar
    if field.label == FieldDescriptorProto.LABEL_REPEATED:
        return f"repeated {name}"
    if field.proto3_optional:
        return f"optional {name}"
    if field.HasField("oneof_index"):
        return f"{name}, in oneof `{message.oneof_decl[field.oneof_index].name}`"
    return name


def _link(full_name: str, page: str = "") -> str:
    """A link to one of our types, or the full name of a well-known type."""
    name = full_name.removeprefix(".gossip.v1.")
    return full_name.lstrip(".") if name == full_name else f"[{name}]({page}#{name.lower()})"


@cache
def _files() -> dict[str, FileDescriptorProto]:
    """Read the schema with the pinned protoc. Raises ValueError if a comment is missing or names an unknown field."""
    with tempfile.TemporaryDirectory() as directory:
        found = Path(directory) / "schema.binpb"
        subprocess.run([sys.executable, SCHEMA / "generate.py", "--descriptors", found], check=True)
        files = [file for file in FileDescriptorSet.FromString(found.read_bytes()).file if file.package == "gossip.v1"]
    if mistakes := list(_mistakes(files)):
        raise ValueError("\n".join(mistakes))
    return {Path(file.name).stem: file for file in files}


def _comments(file: FileDescriptorProto) -> dict[tuple[int, ...], str]:
    return {tuple(place.path): " ".join(place.leading_comments.split()) for place in file.source_code_info.location}


def _mistakes(files: list[FileDescriptorProto]) -> Iterator[str]:
    fields = {field.name for file in files for message in file.message_type for field in message.field}
    for file in files:
        for place in file.source_code_info.location:
            path, where = list(place.path), f"{file.name}:{place.span[0] + 1}"
            declares = len(path) == 2 or (len(path) == 4 and path[2] == _PARTS)
            if declares and path[0] in (_MESSAGES, _ENUMS, _SERVICES) and not place.leading_comments:
                yield f"{where} has no comment"
            comment = " ".join(place.leading_comments.split())
            names = set(re.findall(r"`([a-z]+_[a-z_]+)`", comment)) - SETTINGS.keys()
            for name in sorted((names | no_settings(comment)) - fields):
                yield f"{where} names `{name}`, which is no setting and no field"
