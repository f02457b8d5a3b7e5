"""Encoding of gRPC request headers, and decoding of response headers and trailers.

Most calls have identical header blocks, and HPACK in Python takes longer than the rest of a call, so
blocks are cached.

Invariant: a cached decoded block is reused only while the decoder's dynamic table is unchanged.
"""

from __future__ import annotations

import urllib.parse
from collections.abc import Mapping
from functools import lru_cache

from hpack import Decoder, HPACKError

from liftbridge import __version__
from liftbridge.client._connections.proxies import http_error
from liftbridge.client.errors import ConflictError, Reason, RpcError, StatusCode, from_status
from liftbridge.protocol import http2, reasons
from liftbridge.protocol.http2 import Http2ConnectionFailure, Http2ErrorCode
from liftbridge.protocol.names import API_SERVICE, PYTHON_CLIENT

_MAX_CACHED_BLOCKS = 16

_REGULAR_HEADERS = (
    http2.literal("te", "trailers")
    + http2.literal("content-type", "application/grpc")
    + http2.literal("user-agent", f"{PYTHON_CLIENT} {__version__}")
)

NO_TABLE = b"\x20"
"""A header block prefix that sets the dynamic table size to 0. It is required once the peer has reduced the
table size (RFC 7541, 4.2)."""


class HeaderBlockDecoder:
    """A caching HPACK decoder for one connection, which must get the header blocks in order."""

    def __init__(self, max_bytes: int) -> None:
        self._decoder = Decoder(max_header_list_size=max_bytes)
        self._decoded: dict[bytes, dict[str, str]] = {}

    def decode(self, block: bytes) -> Mapping[str, str]:
        """Return the headers of a block. Raises Http2ConnectionFailure."""
        if (known := self._decoded.get(block)) is not None:
            return known
        before = self._table()
        try:
            headers = dict(self._decoder.decode(block))
        except (HPACKError, IndexError, TypeError, ValueError) as error:
            text = f"headers cannot be decoded: {error}"
            raise Http2ConnectionFailure(Http2ErrorCode.COMPRESSION_ERROR, text) from None
        if self._table() != before or len(self._decoded) >= _MAX_CACHED_BLOCKS:
            self._decoded.clear()
        else:
            self._decoded[block] = headers
        return headers

    def _table(self) -> object:
        table = self._decoder.header_table
        return table.maxsize, tuple(table.dynamic_entries)


@lru_cache(maxsize=64)
def method_headers(method: str, timeout: float | None) -> bytes:
    """Encode the path and timeout of a call, followed by the headers that every call has."""
    block = http2.literal(":path", method if method.startswith("/") else API_SERVICE + method)
    if timeout is not None:
        block += http2.literal("grpc-timeout", _timeout(timeout))
    return block + _REGULAR_HEADERS


def _timeout(seconds: float) -> str:
    """Format a `grpc-timeout`: at most eight digits and a unit, and never 0, which would expire at once."""
    milliseconds = max(1, round(seconds * 1000))
    return f"{milliseconds}m" if milliseconds < 100_000_000 else f"{min(round(seconds), 99_999_999)}S"


def is_grpc(headers: Mapping[str, str]) -> bool:
    """Return whether a response has the content type of gRPC."""
    return headers.get("content-type", "").startswith("application/grpc")


def status_error(
    head: Mapping[str, str], trailers: Mapping[str, str], *, streaming: bool = False
) -> RpcError | None:
    """Return the error for a finished response, or None for OK. `streaming` marks long-lived calls."""
    status = trailers.get("grpc-status", "")
    if status.isdecimal():
        number = int(status)
        if number == 0:
            return None
        text = urllib.parse.unquote(trailers.get("grpc-message", ""))
        if number > StatusCode.UNAUTHENTICATED:
            return from_status(
                StatusCode.UNKNOWN, f"unknown gRPC status {number}: {text}", reason=Reason.UNKNOWN
            )
        error = from_status(
            StatusCode(number),
            text,
            may_have_run=http2.NOT_RUN not in trailers,
            reason=trailers.get(reasons.TRAILER, ""),
        )
        if error.code is StatusCode.DATA_LOSS or error.reason == Reason.OFFSETS_REUSED:
            first, _, last = trailers.get(reasons.DAMAGED_OFFSETS_TRAILER, "").partition("-")
            if first.isdecimal() and last.isdecimal():
                error.damaged_offsets = int(first), int(last)
        elif error.reason == Reason.KEY_CONFLICT:
            error = error.reworded(ConflictError)
            newest = trailers.get(reasons.NEWEST_OFFSET_TRAILER, "")
            error.actual_offset = int(newest) if newest.isdecimal() else None
        return error
    if head.get(":status", "200") != "200" or not is_grpc(head):
        return http_error(head.get(":status", "none"), head.get("content-type"), streaming=streaming)
    return RpcError.of(Reason.INTERNAL, "the response ends without a status", may_have_run=True)
