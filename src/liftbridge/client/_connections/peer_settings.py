"""What the other end of a connection has announced in its SETTINGS frames."""

from __future__ import annotations

from collections.abc import Mapping

from liftbridge.protocol import http2

MAX_FRAME_SIZE = 256 * 1024
"""The largest frame that the client accepts or sends."""


class PeerSettings:
    """The limits and abilities of a server or proxy. They have defaults until its first SETTINGS arrive.

    Attributes:
        have_arrived: Whether the first SETTINGS have arrived, which completes the handshake.
        maybe_proxied: Whether the peer may be a proxy, because it did not send our custom
            `SETTINGS_TAKES_PINGS`. The Go server and release 0.1.0 do not send that setting either.
        allows_pings: Whether the peer accepts PINGs at any rate.
        takes_zstd: Whether the peer accepts requests that are compressed with zstd.
        has_small_table: Whether the peer has reduced the size of the HPACK table.
        max_calls: The limit of concurrent calls.
        call_window: The flow control window with which a call begins.
        frame_size: The largest frame that the client sends.
    """

    def __init__(self) -> None:
        self.have_arrived = False
        self.maybe_proxied = False
        self.allows_pings = False
        self.takes_zstd = False
        self.has_small_table = False
        self.max_calls = 100
        self.call_window = http2.DEFAULT_WINDOW
        self.frame_size = http2.DEFAULT_FRAME_SIZE

    def update(self, settings: Mapping[int, int]) -> None:
        """Apply the values of a SETTINGS frame."""
        if not self.have_arrived:
            self.have_arrived = True
            self.maybe_proxied = http2.SETTINGS_TAKES_PINGS not in settings
            self.takes_zstd = settings.get(http2.SETTINGS_TAKES_ZSTD) == 1
            self.max_calls = http2.MAX_STREAM_ID  # no limit, unless this frame sets one
        for name, value in settings.items():
            if name == http2.SETTINGS_MAX_FRAME_SIZE:
                self.frame_size = min(value, MAX_FRAME_SIZE)
            elif name == http2.SETTINGS_HEADER_TABLE_SIZE and value < http2.DEFAULT_TABLE_SIZE:
                self.has_small_table = True
            elif name == http2.SETTINGS_TAKES_PINGS:
                self.allows_pings = value == 1
            elif name == http2.SETTINGS_MAX_CONCURRENT_STREAMS:
                self.max_calls = value
            elif name == http2.SETTINGS_INITIAL_WINDOW_SIZE:
                self.call_window = value
