"""Decodes values with the Protobuf descriptors of a user: what `protoc --descriptor_set_out` writes.

The browser keeps the descriptors and sends them with each value, so the console stores nothing.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Any

from google.protobuf import (
    any_pb2,
    descriptor_pb2,
    descriptor_pool,
    duration_pb2,
    empty_pb2,
    field_mask_pb2,
    json_format,
    message_factory,
    struct_pb2,
    timestamp_pb2,
    wrappers_pb2,
)
from google.protobuf.message import DecodeError

from liftbridge.console.answers import RefusedError

MAX_DESCRIPTORS = 2 << 20

_KNOWN = {
    module.DESCRIPTOR.name: module.DESCRIPTOR.serialized_pb
    for module in (any_pb2, duration_pb2, empty_pb2, field_mask_pb2, struct_pb2, timestamp_pb2, wrappers_pb2)
}
"""Files that come with Protobuf, which a descriptor set may lack."""
_HOW = "Write the file with `protoc --include_imports --descriptor_set_out=FILE`."


@lru_cache(maxsize=8)
def _pool(data: bytes) -> tuple[descriptor_pool.DescriptorPool, tuple[str, ...]]:
    """The types of a descriptor set, and the names of its messages. Raises RefusedError."""
    if len(data) > MAX_DESCRIPTORS:
        raise RefusedError(413, f"the descriptors are longer than {MAX_DESCRIPTORS >> 20} MiB")
    try:
        files = descriptor_pb2.FileDescriptorSet.FromString(data).file
    except DecodeError:
        raise RefusedError(400, "the file has no Protobuf descriptors", _HOW) from None
    pool: Any = descriptor_pool.DescriptorPool()
    given = {each.name for each in files}
    try:
        for name, known in _KNOWN.items():
            if name not in given:
                pool.AddSerializedFile(known)
        for each in files:
            pool.AddSerializedFile(each.SerializeToString())
    except TypeError as error:
        raise RefusedError(400, f"the descriptors cannot be used: {error}", _HOW) from None
    names = [name for each in files for name in _messages(each.package, each.message_type)]
    if not names:
        raise RefusedError(400, "the descriptors have no messages", _HOW)
    return pool, tuple(sorted(names))


def _messages(package: str, found: Any) -> list[str]:
    names = []
    for message in found:
        name = f"{package}.{message.name}" if package else message.name
        if not message.options.map_entry:
            names.append(name)
            names += _messages(name, message.nested_type)
    return names


def types_in(data: bytes) -> tuple[str, ...]:
    """The names of the messages in a descriptor set. Raises RefusedError."""
    return _pool(data)[1]


def decoded(data: bytes, name: str, value: bytes) -> dict[str, Any]:
    """A value as JSON, decoded as the message of that name. Raises RefusedError."""
    pool, names = _pool(data)
    if name not in names:
        raise RefusedError(400, f"the descriptors have no message {name[:200]!r}")
    kind = message_factory.GetMessageClass(pool.FindMessageTypeByName(name))
    try:
        message = kind.FromString(value)
        found: dict[str, Any] = json_format.MessageToDict(
            message, preserving_proto_field_name=True, descriptor_pool=pool
        )
    except (DecodeError, json_format.Error, TypeError, ValueError) as error:
        raise RefusedError(400, f"the value is no {name}: {error}", "Choose another message type.") from None
    return found
