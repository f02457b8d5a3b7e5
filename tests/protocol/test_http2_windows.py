"""The receive windows of a connection and of its calls."""

from liftbridge.protocol import http2
from liftbridge.protocol.http2_windows import MAX_TOTAL_GROWTH, WINDOW_PING, CallWindow, ConnectionWindow

MIB = 1 << 20
STEP = MIB // 4
PROBE = http2.frame(http2.PING, 0, 0, WINDOW_PING)


def opened(round_trip):
    window = ConnectionWindow(MIB)
    assert window.open(0) == http2.window_update(0, MIB - http2.DEFAULT_WINDOW)
    window.on_settings_ack(round_trip)
    return window


def consume(calls, rate, seconds, start=0.0):
    """Let each call's reader take `rate` bytes a second, and check that the credit matches the size."""
    for step in range(int(seconds * rate / STEP)):
        for call in calls:
            before = call.size
            credit = call.on_consumed(STEP, start + step * STEP / rate)
            assert credit == STEP + call.size - before >= 0


def test_credit_returns_when_a_quarter_of_the_window_has_arrived():
    window = opened(0.1)
    assert window.on_data(100, 1) == b""
    assert window.on_data(STEP - 100, 1) == http2.window_update(0, STEP) + PROBE


def test_probe_needs_data_after_the_previous_answer():
    window = opened(0.1)
    assert window.on_data(20_000, 1) == PROBE
    assert window.on_data(20_000, 2) == b""
    assert window.on_probe_answer(3) == b""
    assert PROBE in window.on_data(20_000, 4)


def test_late_probe_shrinks_the_window_unless_the_event_loop_was_blocked():
    sizes = []
    for pause in (0.01, 1):
        window = opened(0.001)
        window.on_data(STEP, 1)
        window.on_read(STEP, pause)
        window.on_data(STEP, 2)
        window.on_probe_answer(2)
        sizes.append(window.link.size)
    assert sizes[0] < sizes[1] == MIB


def test_call_window_follows_what_its_reader_takes_in_two_round_trips():
    call = CallWindow(opened(0.1), MIB)
    consume([call], 50 * MIB, 2)
    assert 9.5 * MIB < call.size < 10.5 * MIB
    consume([call], MIB, 20, start=2)
    assert call.size == MIB


def test_call_window_does_not_grow_on_a_local_network():
    call = CallWindow(opened(0.0005), MIB)
    consume([call], 500 * MIB, 1)
    assert call.size == MIB


def test_calls_share_one_total_and_return_their_part():
    connection = opened(0.15)
    calls = [CallWindow(connection, MIB) for _ in range(5)]
    for call in calls:
        consume([call], 500 * MIB, 1)
    assert [call.size // MIB - 1 for call in calls] == [32, 16, 8, 4, 2]
    consume(calls, 500 * MIB, 1, start=1)
    assert max(call.size for call in calls) < 1.1 * min(call.size for call in calls)
    assert connection.growth == sum(call.size - MIB for call in calls) < MAX_TOTAL_GROWTH
    for call in calls:
        call.close()
    assert connection.growth == 0
