"""The window rule against a model of a link: a queue, a bottleneck and a delay."""

import itertools
import random
from collections import deque

import pytest

from liftbridge.protocol.adaptive_window import MIN_BYTES, AdaptiveWindow

MIB = 1 << 20
MAXIMUM = 32 * MIB


class Link:
    """Carries the packets of senders that always have data."""

    def __init__(self, round_trip, rate, senders=1):
        self.round_trip, self.rate = round_trip, rate
        self.windows = [AdaptiveWindow(MIB, MAXIMUM) for _ in range(senders)]
        for window in self.windows:
            window.on_idle_round_trip(round_trip)
        self.now = self._free_at = 0.0
        self._in_flight = [0] * senders
        self._packets = deque()

    def run(self, seconds):
        """Return the fraction of the rate that was used, and the longest round trip of a packet."""
        end, delivered, longest = self.now + seconds, 0, 0.0
        while self.now < end:
            for sender in range(len(self.windows)):
                self._fill(sender)
            arrival, sent, sender, size = self._packets.popleft()
            self.now = max(self.now, arrival)
            if size:
                self._in_flight[sender] -= size
                self.windows[sender].on_delivered(size, self.now)
            else:
                self.windows[sender].end_probe(self.now)
            delivered += size
            longest = max(longest, self.now - sent)
        return delivered / seconds / self.rate, longest

    def pause(self, seconds):
        self.now += seconds

    def _fill(self, sender):
        window = self.windows[sender]
        if window.wants_probe(self.now):
            window.begin_probe(self.now)
            self._send(sender, 0)
        while self._in_flight[sender] < window.size:
            self._send(sender, max(16384, window.size // 32))

    def _send(self, sender, size):
        self._in_flight[sender] += size
        self._free_at = max(self._free_at, self.now) + size / self.rate
        self._packets.append((self._free_at + self.round_trip, self.now, sender, size))


def few_round_trips(link):
    return 3 * link.round_trip + 0.075 + 3 * MIN_BYTES / link.rate


@pytest.mark.parametrize("rate", [250_000, 2_500_000, 100_000_000])
@pytest.mark.parametrize("round_trip", [0.001, 0.03, 0.15])
def test_window_fills_the_link_with_a_short_queue(round_trip, rate):
    link = Link(round_trip, rate)
    link.run(2 + 2 * MIB / rate)
    used, longest = link.run(60)
    assert used > 0.95
    assert longest < few_round_trips(link)


def test_window_reaches_a_wide_link_within_ten_round_trips():
    link = Link(0.1, 100_000_000)
    link.run(1)
    assert link.run(1)[0] > 0.95


@pytest.mark.parametrize(
    ("before", "after"),
    list(itertools.permutations([(0.0002, 100e6), (0.03, 2.5e6), (0.15, 2.5e6), (0.15, 50e6)], 2)),
)
def test_window_follows_a_link_that_changes(before, after):
    link = Link(*before)
    link.run(3)
    link.round_trip, link.rate = after
    link.run(25)
    used, longest = link.run(20)
    assert used > 0.9
    assert longest < few_round_trips(link)


@pytest.mark.parametrize("round_trip", [0.015, 0.02, 0.025, 0.03, 0.04])
def test_route_that_grows_to_about_the_horizon_is_filled(round_trip):
    link = Link(0.0002, 2.5e6)
    link.run(5)
    link.round_trip, link.rate = round_trip, 50e6
    link.run(15)
    assert link.run(5)[0] > 0.9


def test_much_longer_route_is_noticed_within_seconds():
    link = Link(0.0002, 50e6)
    link.run(1)
    link.round_trip = 0.1
    link.run(3)
    assert link.run(2)[0] > 0.9


def test_windows_that_share_a_link_do_not_take_each_others_queue_for_distance():
    link = Link(0.05, 2_500_000, senders=3)
    link.run(200)
    used, longest = link.run(20)
    assert used > 0.95
    assert longest < 2 * few_round_trips(link)


def test_data_that_was_granted_before_a_drain_is_not_taken_for_distance():
    window = AdaptiveWindow(MIB, MAXIMUM)
    window.on_idle_round_trip(0.01)
    now = 0.0
    for ahead in (*[200_000] * 6, 70_000, 20_000):
        window.begin_probe(now)
        for _ in range(20):
            now += (0.01 + ahead / 1.25e6) / 20
            window.on_delivered(ahead // 20, now)
        window.end_probe(now)
    assert window.round_trip == 0.01
    assert window.size > MIN_BYTES


def test_pause_of_a_process_costs_only_a_few_round_trips():
    link = Link(0.1, 50e6)
    link.run(3)
    link.pause(2)
    link.run(0.5)
    assert link.run(2)[0] > 0.9


def test_little_traffic_keeps_the_window_even_if_a_probe_is_late():
    window = AdaptiveWindow(MIB, MAXIMUM)
    window.on_idle_round_trip(0.05)
    assert not window.wants_probe(0)
    window.on_delivered(20_000, 100)
    assert window.wants_probe(100)
    window.begin_probe(100)
    assert not window.wants_probe(101)
    window.end_probe(103)
    assert (window.size, window.round_trip) == (MIB, 0.05)


@pytest.mark.parametrize(("minimum", "maximum"), [(MIN_BYTES, 4 * MIB), (MIB, MIB), (1, 100)])
def test_size_stays_within_its_bounds(minimum, maximum):
    choices = random.Random(1)
    window = AdaptiveWindow(MIB, maximum, minimum)
    now = 0.0
    for _ in range(5000):
        now += choices.choice([0, 0.001, 0.1, 5]) * choices.random()
        window.on_delivered(choices.choice([0, 1, 10_000, 10 * MIB]), now)
        choices.choice([window.begin_probe, window.end_probe, window.wants_probe])(now)
        assert minimum <= window.size <= maximum
