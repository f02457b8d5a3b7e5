"""Builds the largest requests of a type from its descriptor, one for each field and each way of being large.

The requests are encoded by hand, which is far quicker than filling messages. A case has only its own field.
Appended to an ordinary request, it replaces a single value and extends a list.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache
from typing import NamedTuple

from google.protobuf.descriptor import Descriptor, FieldDescriptor

from liftbridge.net.rpc import RpcLimits
from liftbridge.net.rpc.request_limits import MAX_ENTRIES, MAX_STRING_BYTES, TRUNCATED_FIELDS

ROOM = 100  # for the bytes and the entries of the ordinary request
MAX_BYTES = RpcLimits().max_request_message - 10 * ROOM
_INTEGERS = {
    FieldDescriptor.TYPE_INT32: 2**31 - 1,
    FieldDescriptor.TYPE_UINT32: 2**32 - 1,
    FieldDescriptor.TYPE_INT64: 2**63 - 1,
    FieldDescriptor.TYPE_UINT64: 2**64 - 1,
}
# What an entry of a list needs in order to name something that exists.
_EXISTING = {"stream": b"s", "streams": b"s", "group": b"g", "groups": b"g", "role": b"admin"}
# The fields in which entries that are messages differ.
_VARYING = ("partition", "offset", "key", "client", "line", "first")


class Case(NamedTuple):
    field: str
    kind: str
    data: bytes
    exceeds_limit: bool = False


def cases(descriptor: Descriptor) -> Iterator[Case]:
    """Yield the cases of all fields of a message, including nested ones."""
    for field in descriptor.fields:
        yield from _cases_of(field)
        if field.message_type is not None:
            for case in cases(field.message_type):
                yield case._replace(field=f"{field.name}.{case.field}", data=_encoded(field, case.data))


def _cases_of(field: FieldDescriptor) -> Iterator[Case]:
    name = field.name
    if field.is_repeated:
        count = MAX_ENTRIES - ROOM
        if field.type in _INTEGERS:
            yield Case(name, "too many", _encoded(field, bytes(MAX_BYTES)), exceeds_limit=True)
            yield Case(name, "repeated", _encoded(field, bytes(count)))
            yield Case(name, "distinct", _encoded(field, b"".join(_varints())))
        else:
            empty, existing = _encoded(field, b""), _entry(field)
            yield Case(name, "too many", empty * (MAX_BYTES // len(empty)), exceeds_limit=True)
            yield Case(name, "repeated", _encoded(field, existing) * count)
            yield Case(name, "distinct", _distinct(field, existing))
    if field.type == FieldDescriptor.TYPE_STRING:
        yield Case(name, "long", _encoded(field, _tokens(MAX_STRING_BYTES)))
        is_limited = name not in TRUNCATED_FIELDS
        yield Case(name, "too long", _encoded(field, _tokens(MAX_STRING_BYTES + 1)), is_limited)
    if field.type == FieldDescriptor.TYPE_BYTES or name in TRUNCATED_FIELDS:
        yield Case(name, "huge", _encoded(field, _tokens(MAX_BYTES)))
    if field.type in _INTEGERS:
        tag, highest = _varint(field.number << 3), _INTEGERS[field.type]
        yield Case(name, "highest", tag + _varint(highest))
        if field.type in (FieldDescriptor.TYPE_INT32, FieldDescriptor.TYPE_INT64):
            yield Case(name, "lowest", tag + _varint(2**64 - highest - 1))


def _entry(field: FieldDescriptor) -> bytes:
    if field.message_type is None:
        return _EXISTING.get(field.name, b"name")
    named = (each for each in field.message_type.fields if each.name in _EXISTING)
    return b"".join(_encoded(each, _EXISTING[each.name]) for each in named)


def _distinct(field: FieldDescriptor, existing: bytes) -> bytes:
    """Return a list whose entries have the same length, and differ in their last bytes."""
    endings, entry = _names(), _names()[0]
    if field.message_type is not None:
        fields = field.message_type.fields
        varying = next((each for each in fields if each.name in _VARYING), fields[0])
        if varying.type in _INTEGERS:
            endings = _varints(padded=True)
            entry = existing + _varint(varying.number << 3) + endings[0]
        else:
            entry = existing + _encoded(varying, entry)
    beginning = _encoded(field, entry).removesuffix(endings[0])
    return beginning + beginning.join(endings)


@cache
def _names() -> list[bytes]:
    return [b"n%06d" % number for number in range(MAX_ENTRIES - ROOM)]


@cache
def _varints(*, padded: bool = False) -> list[bytes]:
    numbers = range(MAX_ENTRIES - ROOM)
    if padded:
        return [bytes([number & 127 | 128, number >> 7 & 127 | 128, number >> 14]) for number in numbers]
    return list(map(_varint, numbers))


def _tokens(size: int) -> bytes:
    """Return a subject with as many tokens as possible."""
    return (b"a." * (size // 2 + 1))[: size - 1] + b"a"


def _encoded(field: FieldDescriptor, value: bytes) -> bytes:
    return _varint(field.number << 3 | 2) + _varint(len(value)) + value


def _varint(number: int) -> bytes:
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + _varint(number >> 7)
