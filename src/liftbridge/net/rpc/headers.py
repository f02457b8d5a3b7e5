"""Decodes and checks the header blocks of gRPC requests, and encodes those of responses.

A gRPC client repeats the same header block for every call once its compression table has the values. Such a
block does not change the table. So the result is cached by the bytes of the block, until the table changes.
Other clients, such as those in Go, add a deadline to the table with each call. If such a block uses only the
common HPACK encodings (`simple_fields`), it is decoded here field by field, and cached without the deadline.
All others go through the `hpack` library, which owns the table. Responses consist of literals and need no
table, so their bytes are the same for every call.

A violation of HTTP/2 raises `Http2StreamFailure`, or `Http2ConnectionFailure` if the compression state is
lost. A request that violates only gRPC gets an error response, which `ParsedRequestHeaders.refusal`
describes.
"""

import base64
import binascii
import re
from dataclasses import dataclass

import hpack.hpack
from hpack import Decoder, HPACKError, OversizedHeaderListError
from hpack.huffman_table import decode_huffman
from hpack.table import HeaderTable

from liftbridge.protocol.grpc_compression import CODECS, COMPRESSION_METADATA
from liftbridge.protocol.http2 import NOT_RUN, Http2ConnectionFailure, Http2ErrorCode, header_text, literal
from liftbridge.protocol.reasons import DAMAGED_OFFSETS_TRAILER, NEWEST_OFFSET_TRAILER, TRAILER, Reason

from .context import Metadata
from .errors import ErrorStatus, Status, StatusCode, reason_of

_ENCODINGS = ("identity", *CODECS)
_COMPRESSION = COMPRESSION_METADATA.encode()
_TIMEOUT = re.compile(r"([0-9]{1,8})([HMSmun])")
_TIMEOUT_UNITS = {"H": 3600.0, "M": 60.0, "S": 1.0, "m": 1e-3, "u": 1e-6, "n": 1e-9}
_UPPER_CASE = re.compile(rb"[A-Z]")
_CONNECTION_HEADERS = frozenset(
    {b"connection", b"keep-alive", b"proxy-connection", b"transfer-encoding", b"upgrade"}
)
_PSEUDO_HEADERS = frozenset({b":method", b":scheme", b":path", b":authority"})
_MAX_MESSAGE = 1024
_CACHED_BLOCKS = 64
_CACHED_HEADS = 8
_CACHED_HEAD_SIZE = 2048  # larger header blocks are not cached
_LONGEST_TIMEOUT = 9  # maximum length of a grpc-timeout value, in bytes
# The HPACK field kinds that `simple_fields` returns: indexed, literal with indexing, and literal without
# indexing.
_FIELD, _ENTRY, _LITERAL = range(3)
_INTEGER_SIZE = 6  # maximum bytes of an HPACK integer; no valid index or length needs more


_decode_integer = hpack.hpack.decode_integer


def _decode_short_integer(data: bytes, prefix_bits: int) -> tuple[int, int]:
    result: tuple[int, int] = _decode_integer(data[:_INTEGER_SIZE], prefix_bits)
    return result


# hpack reads long integers in quadratic time: 64 KiB of 0xff would block the server for a second.
hpack.hpack.decode_integer = _decode_short_integer


class MalformedHeadersError(Exception):  # the term in RFC 9113, 8.1.1
    """The headers of a request violate HTTP/2, so the stream is reset."""


@dataclass(frozen=True, slots=True)
class RequestRejection:
    """The error response for a request that is rejected before it reaches a handler."""

    status: Status
    http_status: int = 200


@dataclass(frozen=True, slots=True)
class ParsedRequestHeaders:
    """The headers of one request."""

    scheme: str
    path: str
    timeout: "float | None"
    """In seconds; None if the caller has set none."""
    metadata: Metadata
    refusal: "RequestRejection | None" = None
    authority: str = ""
    """The host and port that the client used to connect; "" if unknown."""
    request_encoding: str = ""
    """How the request's messages may be compressed; "" for not at all."""
    response_encoding: str = ""
    """The compression that the caller has asked for; "" for none."""

    @property
    def service(self) -> str:
        """The service's full name, "proto.API"."""
        return self.path[1:].rpartition("/")[0]

    @property
    def method(self) -> str:
        """The method's name, "Publish"."""
        return self.path.rpartition("/")[2]


class _VersionedHeaderTable(HeaderTable):  # type: ignore[misc]  # hpack is untyped
    """A compression table that counts its changes."""

    changes = 0

    @property
    def state(self) -> tuple[int, int, int]:
        """A value that changes whenever the meaning of any table index changes."""
        return self.changes, self._maxsize, self._current_size

    def add(self, name: bytes, value: bytes) -> None:
        self.changes += 1
        # The decoder returns slices of the received block, which would keep the block in memory.
        super().add(bytes(name), bytes(value))


class RequestHeaderDecoder:
    """The decoder for the header blocks of one connection. Blocks must be decoded in arrival order."""

    def __init__(self, max_header_list_size: int) -> None:
        self._max_size = max_header_list_size
        self._decoder = Decoder(max_header_list_size=4 * max_header_list_size)
        self._table = _VersionedHeaderTable()
        self._decoder.header_table = self._table
        self._heads: dict[bytes, ParsedRequestHeaders] = {}
        # A cache of parsed headers, keyed by all fields except grpc-timeout.
        self._timeless: dict[tuple[tuple[bytes, bytes], ...], ParsedRequestHeaders] = {}
        self._state = self._table.state

    def request(self, block: bytes) -> ParsedRequestHeaders:
        """Decode the headers that open a stream.

        Raises MalformedHeadersError if they are not a request in the sense of HTTP/2, and
        Http2ConnectionFailure if the block cannot be decoded, which makes all later blocks undecodable too.
        """
        if self._table.state != self._state:
            self._heads.clear()
            self._state = self._table.state
        head = self._heads.get(block)
        if head is None:
            head = self._head(self._decode(block))
            if self._table.state == self._state and len(self._heads) < _CACHED_BLOCKS:
                self._heads[block] = head
        return head

    def _head(self, fields: "list[tuple[bytes, bytes]]") -> ParsedRequestHeaders:
        """Call `parse_request` through a cache whose key omits the timeout, because requests often differ
        only in that header."""
        timeout = None
        key = fields
        for position, (name, value) in enumerate(fields):
            if name == b"grpc-timeout":
                if timeout is not None:
                    return parse_request(fields, self._max_size)
                timeout = value
                key = fields.copy()
                key[position] = (name, b"")
        known = self._timeless.get(whole := tuple(key))
        if known is not None:
            if timeout is None:
                return known
            seconds = parse_timeout(timeout.decode("latin-1"))
            if seconds is not None:
                return ParsedRequestHeaders(
                    known.scheme,
                    known.path,
                    seconds,
                    known.metadata,
                    None,
                    known.authority,
                    known.request_encoding,
                    known.response_encoding,
                )
        head = parse_request(fields, self._max_size)
        size = _LONGEST_TIMEOUT + sum(len(name) + len(value) + 32 for name, value in key)
        if head.refusal is None and size <= min(self._max_size, _CACHED_HEAD_SIZE):
            if len(self._timeless) >= _CACHED_HEADS:
                self._timeless.clear()
            self._timeless[whole] = head
        return head

    def trailers(self, block: bytes) -> None:
        """Decode the trailers of a request, which have no meaning in gRPC. Raises as `request` does."""
        for name, _ in self._decode(block):
            if name.startswith(b":"):
                raise MalformedHeadersError(f"trailers must not contain the pseudo-header {name!r}")

    def skip(self, block: bytes) -> None:
        """Decode and discard a header block, to keep the HPACK table in sync with the client.

        Raises Http2ConnectionFailure if the block cannot be decoded.
        """
        self._decode(block)

    def _decode(self, block: bytes) -> "list[tuple[bytes, bytes]]":
        try:
            fields = simple_fields(block)
            if fields is not None:
                return self._apply(fields)
            headers: list[tuple[bytes, bytes]] = self._decoder.decode(block, raw=True)
        except OversizedHeaderListError:
            raise Http2ConnectionFailure(
                Http2ErrorCode.ENHANCE_YOUR_CALM, f"headers of more than {4 * self._max_size} bytes"
            ) from None
        # For some invalid blocks, hpack raises built-in exceptions instead of HPACKError.
        except (HPACKError, IndexError, TypeError, ValueError) as error:
            raise Http2ConnectionFailure(
                Http2ErrorCode.COMPRESSION_ERROR, f"headers cannot be decoded: {error}"
            ) from None
        return headers

    def _apply(self, fields: "list[tuple[int, int, bytes, bytes]]") -> "list[tuple[bytes, bytes]]":
        table = self._table
        headers: list[tuple[bytes, bytes]] = []
        size = 0
        for kind, index, name, value in fields:
            if index:
                known: tuple[bytes, bytes] = table.get_by_index(index)
                name = known[0]
                if kind == _FIELD:
                    value = known[1]
            if kind == _ENTRY:
                table.add(name, value)
            size += len(name) + len(value) + 32
            if size > 4 * self._max_size:
                raise OversizedHeaderListError(f"{size} bytes")
            headers.append((name, value))
        return headers


def simple_fields(block: bytes) -> "list[tuple[int, int, bytes, bytes]] | None":
    """Parse a header block into (kind, index, name, value) tuples, as a fast path for common encodings.

    Returns None if the block is invalid, changes the table size, or has an index or length of more than two
    octets. Indexes are not resolved against the compression table.
    """
    fields = []
    position = 0
    end = len(block)
    try:
        while position < end:
            first = block[position]
            position += 1
            if first & 0x80:
                kind = _FIELD
                prefix = 0x7F
            elif first & 0x40:
                kind = _ENTRY
                prefix = 0x3F
            elif first & 0x20:
                return None
            else:
                kind = _LITERAL
                prefix = 0x0F
            index = first & prefix
            if index == prefix:
                index += block[position]
                if block[position] & 0x80:
                    return None
                position += 1
            name = value = b""
            if kind != _FIELD:
                if not index:
                    name, position = _string(block, position)
                value, position = _string(block, position)
            elif not index:
                return None
            fields.append((kind, index, name, value))
    except (IndexError, ValueError, HPACKError):
        return None
    return fields


def _string(block: bytes, position: int) -> tuple[bytes, int]:
    """Decode the HPACK string at `position`, and return it with the position after it."""
    first = block[position]
    position += 1
    length = first & 0x7F
    if length == 0x7F:
        length += block[position]
        if block[position] & 0x80:
            raise ValueError("the length of an HPACK string takes more than two octets")
        position += 1
    end = position + length
    value = block[position:end]
    if len(value) != length:
        raise ValueError("an HPACK string is cut off")
    return bytes(decode_huffman(value)) if first & 0x80 else value, end


def parse_timeout(text: str) -> "float | None":
    """Return the seconds of a grpc-timeout; None if it is invalid."""
    match = _TIMEOUT.fullmatch(text)
    return None if match is None else int(match[1]) * _TIMEOUT_UNITS[match[2]]


def parse_request(headers: "list[tuple[bytes, bytes]]", max_size: int) -> ParsedRequestHeaders:
    """Check the headers of a request, in their order, and extract what gRPC needs.

    `max_size` is the limit for the header list, in bytes as RFC 9113 counts them. Raises
    MalformedHeadersError if they are not a request in the sense of HTTP/2.
    """
    pseudo, regular, size = _split(headers)
    if b":method" not in pseudo or b":scheme" not in pseudo or not pseudo.get(b":path"):
        raise MalformedHeadersError("a request needs :method, :scheme and :path")
    scheme = pseudo[b":scheme"].decode("latin-1")
    path = pseudo[b":path"].decode("latin-1")
    if pseudo[b":method"] != b"POST":
        return _refused(scheme, path, 405, Reason.INTERNAL, "gRPC calls use POST")
    if size > max_size:
        message = f"the call's metadata take {size} bytes; the limit is {max_size}"
        return _refused(scheme, path, 200, Reason.RESOURCE_EXHAUSTED, message)
    content_type = timeout_text = None
    # nginx sends `host` instead of `:authority`.
    authority = pseudo.get(b":authority", b"").decode("latin-1")
    encoding = "identity"
    accepted = wanted = ""
    metadata: list[tuple[str, str | bytes]] = []
    for name, raw in regular:
        value = raw.decode("latin-1")
        if name == b"content-type":
            content_type = value
        elif name == b"grpc-timeout":
            timeout_text = value
        elif name == b"host":
            authority = authority or value
        elif name == b"grpc-encoding":
            encoding = value
        elif name == b"grpc-accept-encoding":
            accepted += f"{value},"
        elif name == _COMPRESSION:
            wanted += f"{value},"
        elif name.endswith(b"-bin"):
            try:
                metadata += ((name.decode("latin-1"), item) for item in _binary_values(raw))
            except binascii.Error:
                message = f"the value of {name.decode('latin-1')} is not base64"
                return _refused(scheme, path, 200, Reason.INVALID_ARGUMENT, message)
        elif not name.startswith(b"grpc-") and name != b"te":
            metadata.append((name.decode("latin-1"), value))
    if content_type is None or not re.match(r"application/grpc($|[+;])", content_type):
        message = f"content-type {content_type!r} is not application/grpc"
        return _refused(scheme, path, 415, Reason.UNKNOWN, message)
    if encoding not in _ENCODINGS:
        message = f"messages compressed with {encoding!r} are not supported: use gzip, zstd or no compression"
        return _refused(scheme, path, 200, Reason.UNIMPLEMENTED, message)
    timeout = None
    if timeout_text is not None:
        timeout = parse_timeout(timeout_text)
        if timeout is None:
            message = f"grpc-timeout {timeout_text!r} is not up to 8 digits and one of H, M, S, m, u, n"
            return _refused(scheme, path, 200, Reason.INVALID_ARGUMENT, message)
    encodings = (encoding if encoding in CODECS else "", response_encoding(wanted, encoding, accepted))
    return ParsedRequestHeaders(scheme, path, timeout, tuple(metadata), None, authority, *encodings)


def response_encoding(wanted: str, request_encoding: str, accepted: str) -> str:
    """Return the first of the `wanted` encodings that both sides have, or "" for no compression.

    Most clients send `grpc-accept-encoding: gzip` by themselves, so `accepted` alone asks for nothing.
    Neither do requests in gzip, whose callers have always got uncompressed responses. Requests in zstd do.
    """
    if not wanted:
        if request_encoding != "zstd":
            return ""
        wanted = request_encoding
    usable = CODECS.keys() & map(str.strip, accepted.split(","))
    return next((name for name in map(str.strip, wanted.split(",")) if name in usable), "")


def _refused(scheme: str, path: str, http_status: int, reason: Reason, message: str) -> ParsedRequestHeaders:
    rejection = RequestRejection(ErrorStatus(reason, message), http_status)
    return ParsedRequestHeaders(scheme, path, None, (), rejection)


def _split(
    headers: "list[tuple[bytes, bytes]]",
) -> "tuple[dict[bytes, bytes], list[tuple[bytes, bytes]], int]":
    """Separate the pseudo-headers from the others, check both, and compute the size."""
    pseudo: dict[bytes, bytes] = {}
    regular: list[tuple[bytes, bytes]] = []
    size = 0
    for name, value in headers:
        size += len(name) + len(value) + 32
        if name.startswith(b":"):
            if regular or name in pseudo or name not in _PSEUDO_HEADERS:
                raise MalformedHeadersError(f"{name!r} is unknown, repeated or out of place")
            pseudo[name] = value
            continue
        if not name or name in _CONNECTION_HEADERS or _UPPER_CASE.search(name):
            raise MalformedHeadersError(f"{name!r} is not allowed in HTTP/2")
        if name == b"te" and value != b"trailers":
            raise MalformedHeadersError(f"the header te is {value!r} and not trailers, its only valid value")
        regular.append((name, value))
    return pseudo, regular, size


def _binary_values(value: bytes) -> "list[bytes]":
    return [
        base64.b64decode(item + b"=" * (-len(item) % 4), validate=True)
        for item in (part.strip() for part in value.split(b","))
    ]


def percent_encode(message: str) -> str:
    """Encode a status message for gRPC: printable ASCII except "%" stays, other bytes become %XX.

    Messages that are too long for a header are shortened.
    """
    parts: list[str] = []
    size = 0
    for byte in message.encode("utf-8", "replace"):
        part = chr(byte) if 0x20 <= byte <= 0x7E and byte != 0x25 else f"%{byte:02X}"
        size += len(part)
        if size > _MAX_MESSAGE:
            break
        parts.append(part)
    return "".join(parts)


# In HPACK's static table, index 8 is ":status 200" and index 31 is "content-type". 0x88 refers to entry 8,
# and 0x0f 0x10 starts a literal value for the name at index 31. Neither changes the dynamic table.
_STATUS_200 = b"\x88"
_CONTENT_TYPE = b"\x0f\x10" + header_text("application/grpc")
RESPONSE_HEADERS = _STATUS_200 + _CONTENT_TYPE
_ACCEPTED = literal("grpc-accept-encoding", ",".join(_ENCODINGS))
RESPONSE_HEADERS_BY_ENCODING = {"": RESPONSE_HEADERS} | {
    name: RESPONSE_HEADERS + literal("grpc-encoding", name) + _ACCEPTED for name in CODECS
}
TRAILERS_OK = literal("grpc-status", "0")
NO_TABLE = b"\x20"
"""The HPACK update that sets the dynamic table size to 0. It is required once after the client
shrinks the table."""


def trailers(status: Status, *, refused: bool = False) -> bytes:
    """Encode the trailers that end a response.

    `refused` tells the client that none of its unanswered requests had any effect. gRPC has no status for
    this, but a publisher must know whether it can safely resend a message.
    """
    block = literal("grpc-status", str(status.int_value))
    if status.status_message:
        block += literal("grpc-message", percent_encode(status.status_message))
    if status.status_code is not StatusCode.OK:
        block += literal(TRAILER, reason_of(status))
    if isinstance(status, ErrorStatus) and status.damaged_offsets:
        block += literal(DAMAGED_OFFSETS_TRAILER, "-".join(map(str, status.damaged_offsets)))
    if isinstance(status, ErrorStatus) and status.newest_offset is not None:
        block += literal(NEWEST_OFFSET_TRAILER, str(status.newest_offset))
    if refused:
        block += literal(NOT_RUN, "1")
    return block


def with_metadata(block: bytes, metadata: Metadata) -> bytes:
    """Append text metadata to an encoded header block."""
    for name, value in metadata:
        assert isinstance(value, str) and not name.endswith("-bin"), f"{name} is not text"
        block += literal(name, value)
    return block


def trailers_only(status: Status, http_status: int = 200, *, refused: bool = False) -> bytes:
    """Encode a response that is nothing but a status. `refused` is as in `trailers`."""
    first = _STATUS_200 if http_status == 200 else b"\x08" + header_text(str(http_status))
    block = first + _CONTENT_TYPE + trailers(status, refused=refused)
    if status.status_code is StatusCode.UNIMPLEMENTED:
        block += _ACCEPTED
    return block
