"""The unconfirmed bytes of a sender that always has more, on a link with a rate and a round trip."""

from collections import deque

import pytest

from liftbridge.protocol.send_window import SendWindow

pytestmark = pytest.mark.quick


class Link:
    def __init__(self, round_trip, local_bytes=0):
        self.window = SendWindow(local_bytes=local_bytes)
        self.now = self.free_at = 0.0
        self.round_trip = round_trip
        self.answers = deque()

    def run(self, rate, seconds):
        """Return the fraction of the rate that was used, and the longest queue in seconds."""
        window, began = self.window, self.now
        sent = longest = 0
        while self.now < began + seconds:
            while (size := min(window.room, window.bytes_until_probe)) > 0:
                window.on_sent(size)
                sent += size
                self.free_at = max(self.free_at, self.now) + size / rate
                if not window.bytes_until_probe:
                    window.add_probe(self.now)
                    self.answers.append(self.free_at + self.round_trip)
            longest = max(longest, self.free_at - self.now)
            self.now = self.answers.popleft()
            window.on_answer(self.now)
        return sent / rate / (self.now - began), longest


@pytest.mark.parametrize("round_trip", [0.001, 0.03, 0.15])
@pytest.mark.parametrize("rate", [1e6, 1e8])
def test_link_is_filled_with_a_short_queue(round_trip, rate):
    link = Link(round_trip)
    link.run(rate, 3)
    used, queue = link.run(rate, 30)
    assert used > 0.9
    assert queue < 2.5 * round_trip + 0.05


def test_window_follows_a_link_that_becomes_much_slower():
    link = Link(0.03)
    link.run(1e8, 3)
    link.run(1e5, 200)
    used, queue = link.run(1e5, 10)
    assert used > 0.9
    assert queue < 0.25


@pytest.mark.parametrize(("round_trip", "is_local"), [(0.0005, True), (0.03, False)])
def test_little_used_link_takes_a_burst_whole_only_on_a_local_network(round_trip, is_local):
    window = SendWindow(local_bytes=512 << 10)
    for second in range(100):
        window.on_sent(8192)
        window.add_probe(second)
        # The other end is busy after its first answer.
        window.on_answer(second + round_trip + (0.05 if second else 0))
    assert (window.room >= 512 << 10) == is_local
    assert (window.spacing >= 64 << 10) == is_local


def test_local_link_that_becomes_narrow_loses_its_larger_window():
    link = Link(0.0005, local_bytes=512 << 10)
    link.run(1e8, 3)
    link.run(1e5, 200)
    used, queue = link.run(1e5, 10)
    assert used > 0.9
    assert queue * 1e5 < 32 << 10


def test_answer_without_a_probe_gives_no_room():
    window = SendWindow()
    room = window.room
    window.on_answer(0)
    assert window.room == room


@pytest.mark.parametrize(("rate", "is_fast"), [(1e9, True), (4e6, False)])
def test_bursts_show_whether_a_local_link_is_fast(rate, is_fast):
    """Both links carry 2 MB/s on average, in bursts of 200 KB."""
    link = Link(0.0002)
    window = link.window
    for number in range(20):
        link.now = link.free_at = number * 0.1
        rest = 200_000
        while rest or link.answers:
            while (size := min(window.room, window.bytes_until_probe, rest)) > 0:
                window.on_sent(size)
                rest -= size
                link.free_at = max(link.free_at, link.now) + size / rate
                if not window.bytes_until_probe:
                    window.add_probe(link.now)
                    link.answers.append(link.free_at + link.round_trip)
            if link.answers:
                link.now = link.answers.popleft()
                window.on_answer(link.now)
    assert window.max_rate > 30e6 if is_fast else window.max_rate < 2 * rate
