"""The frames that concern a whole HTTP/2 connection, which all three endpoints handle in the same way."""

import pytest

from liftbridge.protocol import http2
from liftbridge.protocol.http2 import Http2ConnectionFailure, Http2ErrorCode
from liftbridge.protocol.http2_state import Http2ConnectionState, Http2Endpoint, PeerSettings
from liftbridge.protocol.http2_windows import WINDOW_PING, ConnectionWindow


class Endpoint(Http2Endpoint):
    def __init__(self):
        self.events = []
        self.time = 0.0
        self.send_window = http2.DEFAULT_WINDOW
        self.peer = PeerSettings(max_frame_size=20_000)
        self.window = ConnectionWindow(1 << 20)
        self.state = Http2ConnectionState(self, self.peer, lambda: self.time, self.window)

    def receive(self, *frames):
        self.events.clear()
        for frame in http2.Http2FrameParser(1000).frames(b"".join(frames)):
            self.state.on_frame(*frame)
        return self.events

    def write_control(self, frames, *, is_urgent):
        self.events.append((frames, is_urgent))

    def on_settings(self, window_change):
        self.events.append(window_change)

    def grow_send_window(self, increment):
        self.send_window += increment
        return self.send_window

    def on_goaway(self, last_stream_id, reason):
        self.events.append((last_stream_id, reason))

    def on_ping_ack(self, payload):
        self.events.append(payload)


def test_settings_are_applied_and_acknowledged_in_order():
    endpoint = Endpoint()
    settings = {http2.SETTINGS_INITIAL_WINDOW_SIZE: 535, http2.SETTINGS_MAX_FRAME_SIZE: 30_000}
    assert endpoint.receive(http2.settings(settings)) == [-65_000, (http2.SETTINGS_ACK, False)]
    assert (endpoint.peer.frame_size, endpoint.peer.maybe_proxied) == (20_000, True)


def test_first_settings_ack_gives_the_round_trip():
    endpoint = Endpoint()
    endpoint.state.connect({})
    endpoint.time = 0.08
    endpoint.receive(http2.SETTINGS_ACK)
    assert endpoint.window.link.round_trip == 0.08


def test_pings_are_answered_and_only_the_endpoints_own_answers_reach_it():
    ack = http2.frame(http2.PING, http2.ACK, 0, b"12345678")
    frames = http2.frame(http2.PING, 0, 0, b"12345678"), ack, http2.frame(http2.PING, 1, 0, WINDOW_PING)
    endpoint = Endpoint()
    endpoint.state.connect({})
    assert endpoint.receive(*frames) == [(ack, True), b"12345678"]


def test_goaway_has_a_reason():
    assert Endpoint().receive(http2.goaway(3, 0)) == [(3, "no reason given")]


@pytest.mark.parametrize(
    ("frame", "code"),
    [
        (http2.frame(http2.SETTINGS, 0, 1), Http2ErrorCode.PROTOCOL_ERROR),
        (http2.frame(http2.SETTINGS, http2.ACK, 0, bytes(6)), Http2ErrorCode.FRAME_SIZE_ERROR),
        (http2.frame(http2.PING, 0, 0, bytes(7)), Http2ErrorCode.FRAME_SIZE_ERROR),
        (http2.frame(http2.GOAWAY, 0, 0, bytes(7)), Http2ErrorCode.FRAME_SIZE_ERROR),
        (http2.frame(http2.PUSH_PROMISE, 0, 1, bytes(4)), Http2ErrorCode.PROTOCOL_ERROR),
        (http2.window_update(0, 0), Http2ErrorCode.PROTOCOL_ERROR),
        (http2.window_update(0, http2.MAX_WINDOW), Http2ErrorCode.FLOW_CONTROL_ERROR),
    ],
)
def test_invalid_frame_ends_the_connection_without_an_answer(frame, code):
    endpoint = Endpoint()
    with pytest.raises(Http2ConnectionFailure) as failure:
        endpoint.receive(frame)
    assert (failure.value.code, endpoint.events) == (code, [])
