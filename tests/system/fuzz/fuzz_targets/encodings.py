"""Turns a script into protobuf as a faulty encoder might write it. The result is often valid, but unusual."""

from __future__ import annotations

from google.protobuf.descriptor import Descriptor, FieldDescriptor

from fuzz_targets.script import Script
from fuzz_targets.strict_protobuf import BYTES, FIXED32, FIXED64, GROUP_END, GROUP_START, VARINT

TEXTS = (b"", b"", b"a", b"b", b"a.b", b"subject", b"reply", "é\U0010ffff".encode(), b"\0", b"x" * 130)
NOT_UTF8 = (b"\xff", b"\xc0\x80", b"\xed\xa0\x80", b"\xf4\x90\x80\x80", b"1234567\xe2\x82")
NUMBERS = (0, 1, 2, 1 << 32, 1 << 32 | 1, 2**64 - 1, 1 << 64 | 1)
FIELD_NUMBERS = (1, 2, 3, 15, 2**29 - 1, 2**29, 2**29 + 1, 0)
MAX_DEPTH = 4


def varint(value: int, size: int = 1) -> bytes:
    """Encode a number in at least `size` bytes."""
    size = max(size, (value.bit_length() + 6) // 7)
    return bytes(value >> 7 * at & 0x7F | (0x80 if at < size - 1 else 0) for at in range(size))


def field(number: int, content: bytes) -> bytes:
    return varint(number << 3 | BYTES) + varint(len(content)) + content


class Encoder:
    """`padding` allows varints that are longer than necessary, and `noise` any bytes between fields."""

    def __init__(self, script: Script, *, padding: bool = True, noise: bool = True) -> None:
        self._script = script
        self._padding = padding
        self._noise = noise

    def text(self) -> bytes:
        if self._rarely():
            return self._script.string() if self._choose((True, False)) else self._choose(NOT_UTF8)
        return self._choose(TEXTS)

    def message(self, kind: Descriptor, depth: int = 0) -> bytes:
        count = self._script.number() % (4 if depth else 7) if depth < MAX_DEPTH else 0
        return b"".join(self._field(kind, depth) for _ in range(count))

    def _field(self, kind: Descriptor, depth: int) -> bytes:
        if self._noise and self._rarely():
            return self._script.string()
        stored = [each for each in kind.fields if each.message_type or each.type == each.TYPE_BYTES]
        chosen = self._choose([*kind.fields, *stored * 4])
        number = self._choose(FIELD_NUMBERS) if self._rarely() else chosen.number
        wire = self._choose((0, 1, 2, 3, 3, 3, 5, 7)) if self._rarely() else _wire_type(chosen)
        tag = self._varint(number << 3 | wire)
        if wire == VARINT:
            return tag + self._varint(self._choose(NUMBERS))
        if wire == BYTES:
            content = self.message(chosen.message_type, depth + 1) if chosen.message_type else self.text()
            return tag + self._varint(len(content)) + content
        if wire == GROUP_START:
            return tag + self.message(kind, depth + 1) + self._varint(number << 3 | GROUP_END)
        return tag + bytes(8 if wire == FIXED64 else 4)

    def _varint(self, value: int) -> bytes:
        size = self._choose((2, 3, 5, 5, 6, 10)) if self._rarely() else 1
        return varint(value, size if self._padding else 1)

    def _rarely(self) -> bool:
        return self._script.number() >= 240

    def _choose(self, choices):
        return choices[self._script.number() % len(choices)]


def _wire_type(of: FieldDescriptor) -> int:
    if of.type in (of.TYPE_BYTES, of.TYPE_STRING, of.TYPE_MESSAGE):
        return BYTES
    return {of.TYPE_FIXED64: FIXED64, of.TYPE_FIXED32: FIXED32}.get(of.type, VARINT)
