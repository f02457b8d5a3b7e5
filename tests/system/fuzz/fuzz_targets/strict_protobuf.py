"""Decodes protobuf as version 7 of the library does. Version 6 accepts lengths of more than five bytes."""

from __future__ import annotations

from google.protobuf.descriptor import Descriptor
from google.protobuf.message import DecodeError

VARINT, FIXED64, BYTES, GROUP_START, GROUP_END, FIXED32 = range(6)


def parse(kind: type, data: bytes):
    """Return the message of this type. Raises DecodeError."""
    message = kind.FromString(data)
    _check_lengths(kind.DESCRIPTOR, data)
    return message


def _check_lengths(kind: Descriptor, data: bytes) -> None:
    at = 0
    depth = 0
    while at < len(data):
        tag, at = _varint(data, at)
        wire = tag & 7
        if wire == VARINT:
            _, at = _varint(data, at)
        elif wire == BYTES:
            length, start = _varint(data, at)
            if start - at > 5:
                raise DecodeError("a length has more than five bytes")
            at = start + length
            known = None if depth else kind.fields_by_number.get(tag >> 3)
            if known and known.message_type:
                _check_lengths(known.message_type, data[start:at])
        elif wire in (GROUP_START, GROUP_END):
            depth += 1 if wire == GROUP_START else -1
        else:
            at += 8 if wire == FIXED64 else 4


def _varint(data: bytes, start: int) -> tuple[int, int]:
    end = next(at for at in range(start, len(data)) if data[at] < 0x80) + 1
    return sum((byte & 0x7F) << 7 * index for index, byte in enumerate(data[start:end])), end
