"""Compresses the frames of a publish link, for streams that are compressed on disk.

A compressed frame is `_MARK` and one Zstandard frame, which contains parts or results as usual
(`native/wire/parts.pxi`). No other frame begins like that: a part begins with the UUID of its stream, and a
result with an attempt id, which counts from 1.

Tests: tests/virtual/test_virtual_compression.py.
"""

from __future__ import annotations

from collections.abc import Callable

from liftbridge.broker.peers.link_limits import MAX_PAYLOAD_BYTES
from liftbridge.protocol.grpc_compression import MessageCodec, ZstdCodec, compress_if_smaller

_MARK = b"\xff" * 16


class FrameCompression:
    """One end of a publish link, whose frames go to `send`."""

    def __init__(self, send: Callable[[bytes], object]) -> None:
        self._send = send
        self._zstd: MessageCodec | None = None  # set once a compressed frame is to be sent, or has arrived

    def _codec(self) -> MessageCodec:
        if self._zstd is None:
            self._zstd = ZstdCodec()
        return self._zstd

    def send_compressed(self, frame: bytes) -> None:
        """Send a frame, compressed unless it is small or does not shrink."""
        compressed = compress_if_smaller(self._codec(), frame)
        self._send(frame if compressed is None else _MARK + compressed)

    def send_results(self, frame: bytes) -> None:
        """Send a frame, compressed if the other server has shown that it knows how."""
        if self._zstd is None:
            self._send(frame)
        else:
            self.send_compressed(frame)

    def expand(self, frame: bytes) -> bytes:
        """Return the parts or results of a received frame. Raises ValueError if it is invalid."""
        if not frame.startswith(_MARK):
            return frame
        return self._codec().decompress(memoryview(frame)[len(_MARK) :], MAX_PAYLOAD_BYTES)
