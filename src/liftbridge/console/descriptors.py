"""Decodes message values with a user's Protobuf descriptor set, from `protoc --descriptor_set_out`.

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

from liftbridge.console.responses import ApiError

MAX_DESCRIPTORS = 2 << 20

_WELL_KNOWN_TYPES = {
    module.DESCRIPTOR.name: module.DESCRIPTOR.serialized_pb
    for module in (any_pb2, duration_pb2, empty_pb2, field_mask_pb2, struct_pb2, timestamp_pb2, wrappers_pb2)
}
"""Protobuf's standard files, which a descriptor set may omit."""
_PROTOC_ADVICE = "Write the file with `protoc --include_imports --descriptor_set_out=FILE`."


@lru_cache(maxsize=8)
def _pool(data: bytes) -> tuple[descriptor_pool.DescriptorPool, tuple[str, ...]]:
    """Load a descriptor set, and return its pool and its message type names. Raises ApiError."""
    if len(data) > MAX_DESCRIPTORS:
        raise ApiError(413, f"the descriptors are longer than {MAX_DESCRIPTORS >> 20} MiB")
    try:
        files = descriptor_pb2.FileDescriptorSet.FromString(data).file
    except DecodeError:
        raise ApiError(400, "the file has no Protobuf descriptors", _PROTOC_ADVICE) from None
    pool: Any = descriptor_pool.DescriptorPool()
    given = {each.name for each in files}
    try:
        for name, known in _WELL_KNOWN_TYPES.items():
            if name not in given:
                pool.AddSerializedFile(known)
        for each in files:
            pool.AddSerializedFile(each.SerializeToString())
    except TypeError as error:
        raise ApiError(400, f"the descriptors cannot be used: {error}", _PROTOC_ADVICE) from None
    names = [name for each in files for name in _messages(each.package, each.message_type)]
    if not names:
        raise ApiError(400, "the descriptors have no message types", _PROTOC_ADVICE)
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
    """Return the message type names in a descriptor set. Raises ApiError."""
    return _pool(data)[1]


def decoded(data: bytes, name: str, value: bytes) -> dict[str, Any]:
    """Decode `value` as the message type `name`, and return it as JSON. Raises ApiError."""
    pool, names = _pool(data)
    if name not in names:
        raise ApiError(400, f"the descriptors have no message {name[:200]!r}")
    kind = message_factory.GetMessageClass(pool.FindMessageTypeByName(name))
    try:
        message = kind.FromString(value)
        found: dict[str, Any] = json_format.MessageToDict(
            message, preserving_proto_field_name=True, descriptor_pool=pool
        )
    except (DecodeError, json_format.Error, TypeError, ValueError) as error:
        raise ApiError(
            400, f"the value is not a valid {name}: {error}", "Choose another message type."
        ) from None
    return found
