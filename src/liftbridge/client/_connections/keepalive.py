"""The task of a connection that applies the rule of `silence.py` to the connection and to its calls.

Tests: tests/client/connections/test_client_silence.py.
"""

from __future__ import annotations

import math
from collections.abc import Mapping

import anyio

from liftbridge.client._connections.call import LONG_LIVED_METHODS, GrpcClientCall
from liftbridge.client._connections.frame_writer import FrameWriter
from liftbridge.client._connections.silence import (
    BUSY_BYTES,
    ConnectionActivity,
    SilenceTimer,
    SilentCallError,
)
from liftbridge.client.errors import Reason
from liftbridge.client.options import Options
from liftbridge.protocol.http2_state import KEEPALIVE_PING, PeerSettings

# grpc-go closes a connection after more than two PINGs that are less than five minutes apart.
_GRPC_GO_PING_INTERVAL = 310.0


class Keepalive:
    """Watches one connection for silence. `calls` are its open calls by id."""

    def __init__(
        self,
        address: str,
        options: Options,
        peer: PeerSettings,
        writer: FrameWriter,
        calls: Mapping[int, GrpcClientCall],
        activity: ConnectionActivity,
    ) -> None:
        self._address = address
        self._options = options
        self._peer = peer
        self._writer = writer
        self._calls = calls
        self._activity = activity

    @property
    def ping_interval(self) -> float:
        """Seconds of silence from the server after which the client sends a PING."""
        interval = self._options.keepalive_interval
        return interval if self._peer.allows_pings else max(interval, _GRPC_GO_PING_INTERVAL)

    async def run(self) -> None:
        """Ping a silent server and fail silent calls. Return if the server does not answer a PING."""
        options = self._options
        silence = SilenceTimer()
        pinged_after: float | None = None  # the seconds of silence after which the pending PING was sent
        while True:
            # The limits of calls are shorter than that of the connection, so they need finer ticks.
            has_limit = (call.max_silence < math.inf for call in self._calls.values())
            limited = self._peer.maybe_proxied or any(has_limit)
            tick = min(options.keepalive_interval / 2, options.keepalive_timeout / (16 if limited else 4))
            await anyio.sleep(tick)
            received = self._activity.received_in_tick
            self._activity.received_in_tick = 0
            self._fail_silent_calls(tick, busy=received >= BUSY_BYTES)
            idle = all(call.is_idle is not None and call.is_idle() for call in self._calls.values())
            seconds = silence.advance(tick, excused=received > 0 or (idle and pinged_after is None))
            if not seconds:
                pinged_after = None
            elif pinged_after is None:
                if seconds + tick >= self.ping_interval:  # the tick in which data arrived was not counted
                    pinged_after = seconds
                    self._writer.write(KEEPALIVE_PING)
            elif seconds >= pinged_after + options.keepalive_timeout:
                return

    def _fail_silent_calls(self, tick: float, *, busy: bool) -> None:
        for call in [call for call in self._calls.values() if call.max_silence < math.inf]:
            # A proxy routes each call separately, so other traffic must not excuse a long-lived one.
            queued = busy and not (self._peer.maybe_proxied and call.method in LONG_LIVED_METHODS)
            if call.silence.advance(tick, excused=queued or call.is_backlogged) >= call.max_silence:
                text = f"{call.method}: nothing has arrived from {self._address} for {call.max_silence:g} s"
                call.cancel(SilentCallError.of(Reason.UNAVAILABLE, text, may_have_run=True))
