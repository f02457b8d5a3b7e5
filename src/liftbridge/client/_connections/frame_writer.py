"""The sending half of a connection: builds DATA frames, and knows how much more may be sent.

The probes of `uplink.py` are put between the DATA frames.
"""

from __future__ import annotations

import math

from liftbridge.client._connections.silence import ConnectionActivity
from liftbridge.client._connections.transport import ByteTransport
from liftbridge.client._connections.uplink import PROBE_PING, Uplink, Upload
from liftbridge.client._util.background import current_clock
from liftbridge.protocol import http2
from liftbridge.protocol.http2 import Http2ErrorCode
from liftbridge.protocol.http2_state import PeerSettings
from liftbridge.util.wakeup import Wakeup


class FrameWriter:
    """Queues the frames of one connection in its transport.

    Attributes:
        window: The connection's flow control window, from which calls subtract what they send.
        unblocked: Wakes blocked senders when bytes were sent, a window has grown or a call has ended.
    """

    def __init__(
        self,
        transport: ByteTransport,
        peer: PeerSettings,
        activity: ConnectionActivity,
        uplink: Uplink,
        max_unsent: int,
    ) -> None:
        self.window = http2.DEFAULT_WINDOW
        self.unblocked = Wakeup()
        self.uplink = uplink
        self._transport = transport
        self._peer = peer
        self._activity = activity
        self._max_unsent = max_unsent
        self._now = current_clock()
        self._written = 0
        self._is_closed = False

    def write(self, frames: bytes) -> None:
        """Queue complete frames for sending."""
        self._written += len(frames)
        self._transport.write(frames)

    def write_data(self, call_id: int, data: bytes | memoryview, *, last: bool) -> None:
        """Queue DATA frames. The caller must have reserved the flow control window."""
        if self._activity.unanswered_since == math.inf:
            self._activity.unanswered_since = self._now()
        unconfirmed = self.uplink.window
        position = 0
        is_complete = False
        while not is_complete:
            size = min(len(data) - position, self._peer.frame_size)
            if self._peer.allows_pings:
                size = min(size, unconfirmed.bytes_until_probe)
                unconfirmed.on_sent(size)
            end = position + size
            is_complete = end == len(data)
            flags = http2.END_STREAM if last and is_complete else 0
            self.write(http2.frame(http2.DATA, flags, call_id, data[position:end]))
            position = end
            if not unconfirmed.bytes_until_probe:
                self.uplink.add_probe(self._now())
                self.write(http2.frame(http2.PING, 0, 0, PROBE_PING))

    def reset(self, call_id: int) -> None:
        """Send RST_STREAM to cancel a call on the server."""
        self.write(http2.rst_stream(call_id, Http2ErrorCode.CANCEL))

    def track(self, upload: Upload) -> None:
        """Count the delivery of all that is written so far as progress of `upload`."""
        upload.extend(self.uplink, self._now())

    def room(self) -> int:
        """Return how many bytes of DATA both the connection's window and its send buffer allow."""
        return min(self.window, self._max_unsent - self._transport.unsent)

    async def flushed(self) -> None:
        """Wait until all queued bytes are written to the socket, or the connection is lost."""
        queued_end = self._written
        while self._written - self._transport.unsent < queued_end and not self._is_closed:
            await self.unblocked.wait()

    def close(self) -> None:
        """End all waits, because the connection is lost."""
        self._is_closed = True
        self.unblocked.wake()
