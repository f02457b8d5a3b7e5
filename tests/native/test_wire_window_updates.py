"""Which WINDOW_UPDATE frames the native reader handles, and which it leaves to the connection."""

import pytest

from liftbridge.native import _wire as wire
from liftbridge.protocol import http2


@pytest.mark.parametrize("stream_id", [0, 1])
@pytest.mark.parametrize(
    ("window", "increment", "due", "is_handled"),
    [
        pytest.param(100, 5, 1, True, id="usual"),
        pytest.param(100, 5, 0, False, id="may be a flood"),
        pytest.param(0, 5, 1, False, id="a sender may wait"),
        pytest.param(100, 0, 1, False, id="invalid"),
        pytest.param(100, http2.MAX_WINDOW, 1, False, id="overflow"),
    ],
)
def test_only_an_update_without_consequences_is_handled(stream_id, window, increment, due, is_handled):
    stream = wire.InboundHttp2Stream()
    reader = wire.Http2FrameReader({1: stream}, 16384, 65535, None)
    flow = wire.ConnectionFlowControl(
        wire.SendBuffer(wire.ReadCycle()),
        reader,
        wire.RequestBudgetBase(1 << 20, 1 << 20, 1 << 20),
        send_window=window,
        frame_size=16384,
        max_partial_bytes=1 << 20,
        on_probe_delayed=lambda: None,
    )
    stream.send_window, flow.due_updates = window, due
    unknown_stream = http2.window_update(3, 5)
    left = [each[2] for each in reader.frames(unknown_stream + http2.window_update(stream_id, increment))]
    assert left == ([3] if is_handled else [3, stream_id])
    updated, other = (stream, flow) if stream_id else (flow, stream)
    assert (updated.send_window, other.send_window) == (window + increment * is_handled, window)
    assert flow.due_updates == due - is_handled
