"""Decodes DNS queries and encodes responses with dnspython. What the names mean is up to dns_zone.py."""

import re
import struct
from collections.abc import Sequence
from contextlib import suppress
from functools import cache
from typing import NamedTuple

import dns.flags
import dns.rcode
from dns.exception import DNSException, TooBig
from dns.message import Message, from_wire
from dns.name import Name
from dns.rdataset import Rdataset
from dns.renderer import ADDITIONAL, ANSWER, AUTHORITY, Renderer

DEFAULT_UDP_BYTES = 512
"""The UDP response size for a query without EDNS."""

MAX_EDNS_BYTES = 1232
"""The largest UDP response, chosen to avoid IP fragmentation."""

MAX_TCP_BYTES = 65_535

MAX_QUERY_RECORDS = 3
"""A question, its EDNS options and a signature. Decoding a datagram full of records would stall the node for a second.
"""

_SECTION_COUNTS = struct.Struct("!4x4H")

_RESPONSE, _AUTHORITATIVE = int(dns.flags.QR), int(dns.flags.AA)  # arithmetic on the enums is slow

_ECHOED_FLAGS = 0x7800 | int(dns.flags.RD)
"""The opcode, and the wish for recursion."""

_DNSSEC_OK = int(dns.flags.DO)
"""The flag with which a resolver accepts DNSSEC records. Responses echo it (RFC 3225)."""

_OPT_BYTES = 11

_OPT = b"\0\0\x29"
"""The start of an EDNS OPT record (RFC 6891): the root name and the type."""

_USUAL_QUERY = re.compile(
    rb"..(..\0\x01\0{5}[\0\x01])([^\0\xc0-\xff]{0,254}\0)(....)(?:(\0\0\x29.{6})(..)(.*))?", re.DOTALL
)
"""The ID; the rest of a header; a name without compression; its type and class; an OPT record and its options."""


class Reply(NamedTuple):
    """The contents of a response. Each of the `answers` is one record of the queried name, so their order stays."""

    code: dns.rcode.Rcode
    is_authoritative: bool = False
    answers: Sequence[Rdataset] = ()
    authority: Sequence[tuple[Name, Rdataset]] = ()
    additional: Sequence[tuple[Name, Rdataset]] = ()


def normalize_query(raw: bytes) -> tuple[bytes, int] | None:
    """Remove from a query what resolvers vary without changing the answer: the ID, letter case and EDNS options.

    Returns:
        that query, and the end of its name, up to which a response echoes the original. None for an unusual message.
    """
    if len(raw) > MAX_EDNS_BYTES or (match := _USUAL_QUERY.fullmatch(raw)) is None:
        return None
    header, name, kind, opt, length, options = match.groups()
    if opt:
        end = 0
        while end < len(options):
            end += 4 + int.from_bytes(options[end + 2 : end + 4])
        if not end == len(options) == int.from_bytes(length):
            return None
    return b"".join((b"\0\0", header, name.lower(), kind, opt + b"\0\0" if opt else b"")), match.end(2)


def decode_query(raw: bytes) -> Message | None:
    """Return None if a message is malformed, is a response, or has more than a query can need."""
    if len(raw) > MAX_EDNS_BYTES or sum(_SECTION_COUNTS.unpack_from(raw.ljust(12, b"\0"))) > MAX_QUERY_RECORDS:
        return None
    try:
        query = from_wire(raw, keyring=False, ignore_trailing=True)
    except DNSException:
        return None
    return None if int(query.flags) & _RESPONSE else query


def encode_response(query: Message, reply: Reply, *, tcp: bool) -> bytes:
    """Serialize as much of a reply as fits. Missing additional records are no truncation: resolvers can query them."""
    max_bytes = MAX_TCP_BYTES if tcp else min(max(query.payload, DEFAULT_UDP_BYTES), MAX_EDNS_BYTES)
    code_flags, edns_flags = dns.rcode.to_flags(reply.code)
    flags = _RESPONSE | int(query.flags) & _ECHOED_FLAGS | code_flags
    if reply.is_authoritative:
        flags |= _AUTHORITATIVE
    opt = b"" if query.opt is None else _encode_opt(edns_flags | query.ednsflags & _DNSSEC_OK)
    renderer = Renderer(query.id, flags, max_bytes - len(opt))
    for question in query.question[:1]:
        renderer.add_question(question.name, question.rdtype, question.rdclass)
    try:
        for record in reply.answers:
            renderer.add_rdataset(ANSWER, query.question[0].name, record, want_shuffle=False)
    except TooBig:
        renderer.flags |= dns.flags.TC
    else:
        with suppress(TooBig):
            for section, records in (AUTHORITY, reply.authority), (ADDITIONAL, reply.additional):
                for name, record in records:
                    renderer.add_rdataset(section, name, record, want_shuffle=False)
    renderer.counts[ADDITIONAL] += bool(opt)
    renderer.write_header()
    return bytes(renderer.get_wire() + opt)


@cache
def _encode_opt(flags: int) -> bytes:
    """Return the OPT record of a response. There are only four, and rendering one takes a fifth of a query's time."""
    (renderer := Renderer()).add_edns(0, flags, MAX_EDNS_BYTES)
    return bytes(renderer.get_wire()[-_OPT_BYTES:])


def empty_response(question: bytes, code: int = dns.rcode.NOERROR, *, truncated: bool = False) -> bytes | None:
    """Build a response without records. It is very cheap, and never larger than the query.

    Args:
        truncated: whether to tell the resolver to retry over TCP.

    Returns:
        None if the message is too short or is itself a response, because two servers could otherwise loop forever.
    """
    if len(question) < 12 or question[2] & 0x80:
        return None
    end = 12
    while end < len(question) and question[end]:
        end += question[end] + 1
    end += 5
    asked = question[12:end] if question[4:6] == b"\0\1" and end <= len(question) else b""
    extension = question[end : end + _OPT_BYTES] if asked else b""
    if len(extension) == _OPT_BYTES and extension.startswith(_OPT):
        extension = _encode_opt(extension[7] << 8 & _DNSSEC_OK)
    else:
        extension = b""
    flags = bytes((0x80 | question[2] & 0x79 | truncated << 1, code))  # echoes the opcode and RD
    counts = bytes((0, bool(asked), 0, 0, 0, 0, 0, bool(extension)))
    return question[:2] + flags + counts + asked + extension
