"""Decodes requests, and refuses those whose lists or strings are longer than any call needs.

The size of a request does not bound its cost. Four megabytes can hold two million empty entries, each of
which takes far more memory when it is decoded, and a turn of some handler's loop. These limits apply to every
field of every request type, so a handler has to check only a limit that is lower.

A request is measured before it is decoded. For that it is read as its *outline*, a message type in which each
field is a list, and the entries that are messages stay encoded. Concatenated protobuf messages are one
message with the fields of all, so each level of nesting takes one call of the parser, however many entries
it has.

Tests: tests/net/rpc/test_rpc_request_limits.py, tests/system/server/test_server_large_requests.py.
"""

from __future__ import annotations

from functools import cache
from typing import TypeVar, cast

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory
from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import Message

from liftbridge.protocol.reasons import Reason

from .errors import rpc_error

MAX_ENTRIES = 100_000  # of a list or a map; enough to name every partition of the largest stream
# Of the lists within the entries of a list, together. Each of the moves of a reassignment lists its replicas.
MAX_NESTED_ENTRIES = 4 * MAX_ENTRIES
MAX_STRING_BYTES = 64 * 1024
# These fields have a client's description of a failure, which the handlers truncate instead.
TRUNCATED_FIELDS = frozenset({"cause", "reason"})

_ENCODED_TYPES = (FieldDescriptor.TYPE_STRING, FieldDescriptor.TYPE_MESSAGE)

Request = TypeVar("Request", bound=Message)


def decode_request(request_type: type[Request], data: bytes) -> Request:
    """Return a request. Raises DecodeError, and RpcFailedError if it exceeds a limit."""
    descriptor = cast(Descriptor, request_type.DESCRIPTOR)  # the stubs know two classes of that name
    # The error is raised here, because its traceback would otherwise keep the outlines in memory.
    if excess := _find_excess(descriptor, data, descriptor.name, MAX_ENTRIES):
        raise rpc_error(Reason.INVALID_ARGUMENT, excess)
    return request_type.FromString(data)


def _find_excess(descriptor: Descriptor, data: bytes, path: str, max_entries: int) -> str:
    """Return which limit an encoded message exceeds, or several concatenated ones together; "" for none."""
    if len(data) <= MAX_STRING_BYTES:
        return ""  # it is too small to exceed any
    outline = _outline_type(descriptor).FromString(data)
    for field in descriptor.fields:
        values = getattr(outline, field.name, ())
        name = f"{path}.{field.name}"
        if len(values) > max_entries:
            return (
                f"{name} has {len(values):,} entries, but at most {max_entries:,} are allowed; remove "
                "repeated entries, or divide them among several requests"
            )
        if field.message_type is not None:
            limit = MAX_NESTED_ENTRIES if field.is_repeated else max_entries
            if excess := _find_excess(field.message_type, b"".join(values), name, limit):
                return excess
        elif field.type == FieldDescriptor.TYPE_STRING and field.name not in TRUNCATED_FIELDS:
            size = max(map(len, values), default=0)
            if size > MAX_STRING_BYTES:
                return f"{name} has {size:,} bytes, but at most {MAX_STRING_BYTES:,} are allowed; shorten it"
    return ""


@cache
def _outline_type(descriptor: Descriptor) -> type[Message]:
    """Return the type that reads a message's lists, strings and nested messages without decoding entries."""
    file = descriptor_pb2.FileDescriptorProto(name="outline.proto", syntax="proto2")
    outline = file.message_type.add(name="Outline")
    for field in descriptor.fields:
        is_encoded = field.type in _ENCODED_TYPES
        if is_encoded or field.is_repeated:
            outline.field.add(
                name=field.name,
                number=field.number,
                label=descriptor_pb2.FieldDescriptorProto.LABEL_REPEATED,
                type=descriptor_pb2.FieldDescriptorProto.TYPE_BYTES if is_encoded else field.type,
            )
    pool = descriptor_pool.DescriptorPool()
    pool.Add(file)
    return message_factory.GetMessageClass(pool.FindMessageTypeByName(outline.name))
