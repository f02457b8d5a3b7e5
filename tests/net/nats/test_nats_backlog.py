"""What the times of its turns say about a stream."""

import pytest

from liftbridge.native._wire import ReadCycle, SendBuffer, WaitingCommands
from liftbridge.net.nats.backlog import (
    HELD_BACK_SECONDS,
    HELD_BACK_TURNS,
    MAX_TURN_BYTES,
    MIN_TURN_BYTES,
    Backlog,
    Speed,
    Traffic,
    is_stalled,
)

COMMAND = b"PUB a inbox 4\r\n1\r\n2\r\n"


@pytest.fixture
def upstream():
    buffer = SendBuffer(ReadCycle())
    buffer.is_open = True
    return buffer


@pytest.fixture
def backlog(upstream):
    waiting = Backlog(Traffic.ACKS, "logs")
    waiting.add(WaitingCommands(upstream, 3 * COMMAND))
    return waiting


def take_turns(backlog, count, seconds):
    for _ in range(count):
        backlog.record_turn(backlog.turn_size, 500, seconds, round_trip=0.0001, now=0)


@pytest.mark.parametrize(
    ("size", "count", "seconds", "expected"),
    [
        (100, 1, 0.002, True),
        (100, 1, 0.0003, False),
        (60_000, 600, 0.010, True),
        (60_000, 600, 0.002, False),
        (500_000, 5, 0.010, True),
        (4_000_000, 40_000, 0.040, False),  # NATS is only busy
        (4_000_000, 4, 0.010, False),
        (0, 0, 1, False),
    ],
)
def test_stall_is_told_from_ordinary_work(size, count, seconds, expected):
    assert is_stalled(size, count, seconds) == expected


def test_turn_consists_of_whole_commands_in_their_order(backlog, upstream):
    with_headers = b"HPUB a 12 13\r\nNATS/1.0\r\n\r\nx\r\n"
    backlog.add(WaitingCommands(upstream, with_headers + COMMAND))
    assert backlog.send(len(COMMAND) + 1) == (2 * len(COMMAND), 2)
    assert backlog.send(len(COMMAND) + 1) == (len(COMMAND + with_headers), 2)
    assert backlog.send(1000) == (len(COMMAND), 1)
    assert (upstream.take(), backlog.size) == (3 * COMMAND + with_headers + COMMAND, 0)


def test_single_late_turns_do_not_hold_a_stream_back(backlog):
    for _ in range(100):
        take_turns(backlog, 1, 0.5)
        assert backlog.speed is Speed.SLOW
        take_turns(backlog, 1, 0)
    assert not backlog.is_held_back(0)
    take_turns(backlog, 10, 0)
    assert (backlog.speed, backlog.turn_size) == (Speed.FAST, MAX_TURN_BYTES)


def test_stream_that_was_held_back_keeps_smaller_turns(backlog):
    take_turns(backlog, HELD_BACK_TURNS, 0.011)
    assert backlog.turn_size == MIN_TURN_BYTES
    assert backlog.is_held_back(HELD_BACK_SECONDS - 1) and not backlog.is_held_back(HELD_BACK_SECONDS)
    take_turns(backlog, 20, 0)
    assert backlog.speed is Speed.FAST and backlog.turn_size < MAX_TURN_BYTES / 4
