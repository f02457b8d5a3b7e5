"""The rate limit for cleaning: accuracy, idle credit and cancellation."""

import threading

import pytest

from liftbridge.log import CleaningStoppedError, DiskBandwidthThrottle


class Time:
    """A clock that advances only while a thread waits."""

    def __init__(self):
        self.now = 100.0
        self.waits = []

    def clock(self):
        return self.now

    def wait(self, seconds):
        self.waits.append(seconds)
        self.now += seconds


def throttle(rate):
    time = Time()
    return DiskBandwidthThrottle(rate, clock=time.clock, wait=time.wait), time


@pytest.mark.parametrize("piece", [1, 100, 5000])
def test_rate_holds_for_pieces_of_any_size(piece):
    limiter, time = throttle(1000)
    for _ in range(50_000 // piece):
        limiter.take(piece)
    assert time.now - 100 == pytest.approx(50 - 0.1), "a tenth of a second's worth was saved up"


def test_credit_of_an_idle_throttle_is_limited():
    limiter, time = throttle(1000)
    time.now += 3600
    limiter.take(100)
    assert time.waits == []
    limiter.take(100)
    assert time.waits == [pytest.approx(0.1)]


def test_throttle_without_limit_does_not_wait():
    limiter, time = throttle(0)
    limiter.take(1 << 40)
    assert time.waits == []


def test_several_workers_share_the_rate():
    clock = Time()
    lock = threading.Lock()
    owed = []

    def wait(seconds):
        with lock:
            owed.append(seconds)

    limiter = DiskBandwidthThrottle(1000, clock=clock.clock, wait=wait)
    workers = [threading.Thread(target=lambda: [limiter.take(100) for _ in range(100)]) for _ in range(4)]
    for worker in workers:
        worker.start()
    for worker in workers:
        worker.join()
    # Time stood still, so each wait says how long after the start its piece may be followed by another.
    assert max(owed) == pytest.approx((4 * 100 * 100 - 100) / 1000)
    assert len(owed) == len({round(each, 6) for each in owed}) == 399


def test_stop_ends_a_wait():
    limiter = DiskBandwidthThrottle(1)
    started = threading.Event()
    caught = []

    def work():
        started.set()
        try:
            limiter.take(1_000_000)  # eleven days
        except CleaningStoppedError as error:
            caught.append(error)

    worker = threading.Thread(target=work)
    worker.start()
    started.wait()
    limiter.stop()
    worker.join()
    assert len(caught) == 1
    with pytest.raises(CleaningStoppedError):
        limiter.take(0)


def test_negative_rate_is_rejected():
    with pytest.raises(ValueError, match="not a valid rate"):
        DiskBandwidthThrottle(-1)
