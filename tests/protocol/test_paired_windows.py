"""Both windows of a client's connection, on a link whose two directions have a queue each."""

import heapq
import itertools

import pytest

from liftbridge.protocol import http2
from liftbridge.protocol.http2_windows import ConnectionWindow
from liftbridge.protocol.send_window import SendWindow

MIB = 1 << 20
DOWN, UP = 0, 1


class Connection:
    """A client and a server that always have data for the directions in `busy`."""

    def __init__(self, round_trip, rates):
        self.round_trip, self.rates = round_trip, rates
        self.download = ConnectionWindow(MIB)
        self.upload = SendWindow(self.download.link)
        self.download.open(0)
        self.download.on_settings_ack(round_trip)
        self.now = round_trip
        self.busy = set()
        self._credit = MIB
        self._free_at = [0.0, 0.0]
        self._arrivals = []
        self._numbers = itertools.count()

    def run(self, seconds):
        """Return the used fraction of each direction, and the longest round trip."""
        end, delivered, longest = self.now + seconds, [0, 0], 0.0
        while self.now < end:
            self._fill()
            queued = sum(max(free_at - self.now, 0) for free_at in self._free_at)
            longest = max(longest, self.round_trip + queued)
            self.now, _, direction, size, arrive = heapq.heappop(self._arrivals)
            delivered[direction] += size
            arrive(size)
        return [size / seconds / rate for size, rate in zip(delivered, self.rates, strict=True)], longest

    def _fill(self):
        while DOWN in self.busy and (size := min(self._credit, max(4096, int(self.rates[DOWN] / 300)))):
            self._credit -= size
            self._send(DOWN, size, lambda size: self._write(self.download.on_data(size, self.now)))
        upload = self.upload
        while UP in self.busy and (size := min(upload.room, upload.bytes_until_probe)) > 0:
            upload.on_sent(size)
            self._send(UP, size, lambda _: None)
            if not upload.bytes_until_probe:
                upload.add_probe(self.now)
                self._ping(lambda _: upload.on_answer(self.now))

    def _write(self, frames):
        for kind, _, _, payload in http2.Http2FrameParser(MIB).frames(frames):
            if kind == http2.PING:
                self._ping(lambda _: self._write(self.download.on_probe_answer(self.now)))
            else:
                increment = http2.parse_window_update(payload)
                self._send(UP, 0, lambda _, increment=increment: self._add_credit(increment))

    def _add_credit(self, increment):
        self._credit += increment

    def _ping(self, on_answer):
        self._send(UP, 0, lambda _: self._send(DOWN, 0, on_answer))

    def _send(self, direction, size, arrive):
        self._free_at[direction] = max(self._free_at[direction], self.now) + size / self.rates[direction]
        arrival = self._free_at[direction] + self.round_trip / 2
        heapq.heappush(self._arrivals, (arrival, next(self._numbers), direction, size, arrive))


@pytest.mark.parametrize("first", [(), (DOWN,), (UP,)], ids=["together", "download", "upload"])
@pytest.mark.parametrize("rates", [(2.5e6, 2.5e6), (30e6, 30e6), (30e6, 2.5e6), (2.5e6, 30e6)], ids=str)
@pytest.mark.parametrize("round_trip", [0.005, 0.03, 0.15])
def test_both_directions_get_most_of_the_link_with_a_bounded_queue(round_trip, rates, first):
    connection = Connection(round_trip, rates)
    if first:
        connection.busy = set(first)
        connection.run(3)
    connection.busy = {DOWN, UP}
    connection.run(2 + 30 * round_trip)
    used, longest = connection.run(25)
    assert min(used) > 0.65 and sum(used) > 1.45
    assert longest < 6 * round_trip + 0.075


@pytest.mark.parametrize("remaining", [DOWN, UP])
@pytest.mark.parametrize("seconds", [1.0, 1.3, 5.0, 11.0])
def test_direction_that_remains_gets_the_whole_link(remaining, seconds):
    connection = Connection(0.1, (10e6, 10e6))
    connection.busy = {DOWN, UP}
    connection.run(seconds)
    connection.busy = {remaining}
    connection.run(2)
    assert connection.run(10)[0][remaining] > 0.9


def test_both_directions_follow_a_route_that_becomes_longer():
    connection = Connection(0.005, (10e6, 10e6))
    connection.busy = {DOWN, UP}
    connection.run(3)
    connection.round_trip = 0.1
    connection.run(6)
    assert min(connection.run(10)[0]) > 0.65
