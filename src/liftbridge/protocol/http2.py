"""Parsing and building of HTTP/2 frames (RFC 9113), without stream state or I/O.

purerpc's server uses h2 3.2.0, which costs 400 microseconds of CPU time per unary call (235 to receive and
165 to respond), because every frame becomes objects and events and every header passes through several
generators. A log server needs few frame types, so this module converts them to plain tuples and back. The
state of a connection is in `http2_state.py`.
"""

import enum
import struct
from collections.abc import Iterator

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
DEFAULT_WINDOW = 65_535
DEFAULT_FRAME_SIZE = 16_384
DEFAULT_TABLE_SIZE = 4_096
MAX_FRAME_SIZE = (1 << 24) - 1
MAX_WINDOW = (1 << 31) - 1
MAX_STREAM_ID = (1 << 31) - 1

DATA, HEADERS, PRIORITY, RST_STREAM, SETTINGS, PUSH_PROMISE, PING, GOAWAY, WINDOW_UPDATE, CONTINUATION = (
    range(10)
)

ACK = END_STREAM = 0x1
END_HEADERS = 0x4
PADDED = 0x8
HAS_PRIORITY = 0x20

SETTINGS_HEADER_TABLE_SIZE = 1
SETTINGS_ENABLE_PUSH = 2
SETTINGS_MAX_CONCURRENT_STREAMS = 3
SETTINGS_INITIAL_WINDOW_SIZE = 4
SETTINGS_MAX_FRAME_SIZE = 5
SETTINGS_MAX_HEADER_LIST_SIZE = 6
# A custom setting from the experimental range: the server accepts PINGs at any rate.
SETTINGS_TAKES_PINGS = 0xF11B
SETTINGS_TAKES_ZSTD = 0xF11C  # another one: the server accepts requests with `grpc-encoding: zstd`
# The payload of the keepalive PINGs of Liftbridge servers and clients.
LIVE_PING = b"liftlive"

# A custom trailer: the server did not execute the call, so it is safe to retry.
NOT_RUN = "liftbridge-not-run"

_HEADER = struct.Struct(">HBBBL")
_SETTING = struct.Struct(">HL")
_UINT32 = struct.Struct(">L")
_TWO_UINT32 = struct.Struct(">LL")

Buffer = bytes | bytearray
Frame = tuple[int, int, int, Buffer]
"""(type, flags, stream id, payload)"""


class Http2ErrorCode(enum.IntEnum):
    """The error codes of RST_STREAM and GOAWAY frames (RFC 9113, 7)."""

    NO_ERROR = 0
    PROTOCOL_ERROR = 1
    INTERNAL_ERROR = 2
    FLOW_CONTROL_ERROR = 3
    SETTINGS_TIMEOUT = 4
    STREAM_CLOSED = 5
    FRAME_SIZE_ERROR = 6
    REFUSED_STREAM = 7
    CANCEL = 8
    COMPRESSION_ERROR = 9
    CONNECT_ERROR = 10
    ENHANCE_YOUR_CALM = 11
    INADEQUATE_SECURITY = 12
    HTTP_1_1_REQUIRED = 13


class Http2ConnectionFailure(Exception):  # noqa: N818  # the name ConnectionError is a builtin
    """An HTTP/2 protocol violation by the peer that ends the whole connection."""

    def __init__(self, code: Http2ErrorCode, message: str) -> None:
        super().__init__(message)
        self.code = code


class Http2StreamFailure(Exception):  # noqa: N818
    """An HTTP/2 protocol violation by the peer that ends only one stream."""

    def __init__(self, stream_id: int, code: Http2ErrorCode, message: str) -> None:
        super().__init__(message)
        self.stream_id = stream_id
        self.code = code


class Http2FrameParser:
    """An incremental parser that splits received bytes into frames, buffering at most one partial frame."""

    __slots__ = ("_max_frame_size", "_rest")

    def __init__(self, max_frame_size: int) -> None:
        self._max_frame_size = max_frame_size
        self._rest = bytearray()

    @property
    def pending(self) -> bool:
        """Whether a partial frame is buffered."""
        return bool(self._rest)

    def frames(self, received: Buffer) -> Iterator[Frame]:
        """Yield the frames that `received` completes. Raises Http2ConnectionFailure if one is too long."""
        data: Buffer = received
        if self._rest:
            self._rest += received
            data = self._rest
        unpack = _HEADER.unpack_from
        position = 0
        size = len(data)
        while size - position >= 9:
            high, low, kind, flags, stream_id = unpack(data, position)
            length = high << 8 | low
            if length > self._max_frame_size:
                raise Http2ConnectionFailure(
                    Http2ErrorCode.FRAME_SIZE_ERROR,
                    f"a frame of {length} bytes; the limit is {self._max_frame_size}",
                )
            end = position + 9 + length
            if end > size:
                break
            yield kind, flags, stream_id & MAX_STREAM_ID, data[position + 9 : end]
            position = end
        if data is self._rest:
            del self._rest[:position]
        elif position < size:
            self._rest += memoryview(data)[position:]


def frame(kind: int, flags: int, stream_id: int, payload: bytes | memoryview = b"") -> bytes:
    size = len(payload)
    return _HEADER.pack(size >> 8, size & 0xFF, kind, flags, stream_id) + payload


def settings(values: "dict[int, int]") -> bytes:
    return frame(SETTINGS, 0, 0, b"".join(_SETTING.pack(*item) for item in values.items()))


SETTINGS_ACK = frame(SETTINGS, ACK, 0)


def rst_stream(stream_id: int, code: int) -> bytes:
    return frame(RST_STREAM, 0, stream_id, _UINT32.pack(code))


def window_update(stream_id: int, increment: int) -> bytes:
    """Build a WINDOW_UPDATE frame for a stream, or for the connection if `stream_id` is 0."""
    return frame(WINDOW_UPDATE, 0, stream_id, _UINT32.pack(increment))


def goaway(last_stream_id: int, code: int, message: str = "") -> bytes:
    return frame(GOAWAY, 0, 0, _TWO_UINT32.pack(last_stream_id, code) + message.encode()[:512])


def parse_settings(payload: Buffer) -> "list[tuple[int, int]]":
    """Return the settings of a SETTINGS frame. Raises Http2ConnectionFailure if its length or a value is
    wrong."""
    if len(payload) % 6:
        raise Http2ConnectionFailure(
            Http2ErrorCode.FRAME_SIZE_ERROR,
            f"a SETTINGS frame of {len(payload)} bytes, which is not a multiple of 6",
        )
    values: list[tuple[int, int]] = list(_SETTING.iter_unpack(payload))
    for name, value in values:
        if name == SETTINGS_ENABLE_PUSH and value > 1:
            raise Http2ConnectionFailure(Http2ErrorCode.PROTOCOL_ERROR, f"SETTINGS_ENABLE_PUSH is {value}")
        if name == SETTINGS_INITIAL_WINDOW_SIZE and value > MAX_WINDOW:
            raise Http2ConnectionFailure(
                Http2ErrorCode.FLOW_CONTROL_ERROR, f"SETTINGS_INITIAL_WINDOW_SIZE is {value}"
            )
        if name == SETTINGS_MAX_FRAME_SIZE and not DEFAULT_FRAME_SIZE <= value <= MAX_FRAME_SIZE:
            raise Http2ConnectionFailure(Http2ErrorCode.PROTOCOL_ERROR, f"SETTINGS_MAX_FRAME_SIZE is {value}")
    return values


def parse_uint32(payload: Buffer, name: str) -> int:
    """Return the number that is the whole payload of a frame. Raises Http2ConnectionFailure for another
    length."""
    if len(payload) != 4:
        raise Http2ConnectionFailure(
            Http2ErrorCode.FRAME_SIZE_ERROR, f"a {name} frame of {len(payload)} bytes, not 4"
        )
    value: int = _UINT32.unpack(payload)[0]
    return value


def parse_window_update(payload: Buffer) -> int:
    """Return the increment of a WINDOW_UPDATE frame. Raises Http2ConnectionFailure."""
    return parse_uint32(payload, "WINDOW_UPDATE") & MAX_WINDOW


def without_padding(flags: int, payload: Buffer) -> Buffer:
    """Remove the padding of a DATA or HEADERS payload. Raises Http2ConnectionFailure if it is too long."""
    if not flags & PADDED:
        return payload
    if not payload or payload[0] >= len(payload):
        raise Http2ConnectionFailure(Http2ErrorCode.PROTOCOL_ERROR, "padding is longer than the frame")
    return payload[1 : len(payload) - payload[0]]


def header_block_fragment(flags: int, stream_id: int, payload: Buffer) -> tuple[Buffer, bool]:
    """Return the header block fragment of a HEADERS frame, and whether the stream depends on itself.

    Raises Http2ConnectionFailure if the frame is too short for its flags.
    """
    block = without_padding(flags, payload)
    if not flags & HAS_PRIORITY:
        return block, False
    if len(block) < 5:
        raise Http2ConnectionFailure(
            Http2ErrorCode.FRAME_SIZE_ERROR, "a HEADERS frame is too short for its priority"
        )
    depends_on = _UINT32.unpack_from(block)[0] & MAX_STREAM_ID
    return block[5:], depends_on == stream_id


def check_priority(stream_id: int, payload: Buffer) -> None:
    """Check a PRIORITY frame; priorities themselves are ignored, as RFC 9113 allows.

    Raises Http2ConnectionFailure for stream 0, and Http2StreamFailure for a wrong length or a stream that
    depends on itself.
    """
    if not stream_id:
        raise Http2ConnectionFailure(Http2ErrorCode.PROTOCOL_ERROR, "a PRIORITY frame for stream 0")
    if len(payload) != 5:
        raise Http2StreamFailure(
            stream_id, Http2ErrorCode.FRAME_SIZE_ERROR, f"a PRIORITY frame of {len(payload)} bytes, not 5"
        )
    if _UINT32.unpack_from(payload)[0] & MAX_STREAM_ID == stream_id:
        raise Http2StreamFailure(stream_id, Http2ErrorCode.PROTOCOL_ERROR, "a stream depends on itself")


def header_text(value: str) -> bytes:
    """Encode a string of a header block (RFC 7541, 5.2), without Huffman."""
    data = value.encode()
    size = len(data)
    if size < 127:
        return bytes((size,)) + data
    size -= 127
    length = bytearray((127,))
    while size >= 128:
        length.append(size & 127 | 128)
        size >>= 7
    length.append(size)
    return bytes(length) + data


def literal(name: str, value: str) -> bytes:
    """Encode a header as an HPACK literal without indexing, so that no state is shared with the peer."""
    return b"\x00" + header_text(name) + header_text(value)
