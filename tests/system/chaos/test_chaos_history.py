"""Checks of histories accept valid histories and find each violation."""

from types import SimpleNamespace

import pytest

from chaos.history import Assignments, Held, History

VALUES = (b"a", b"b", b"c")


def message(offset, value, **fields):
    """A message as a reader gets it."""
    return SimpleNamespace(
        **{"offset": offset, "value": value, "key": b"", "timestamp": 1, "headers": {}, **fields}
    )


def log(*values):
    """What a replica holds."""
    return {offset: Held.of(message(offset, value)) for offset, value in enumerate(values)}


def history():
    """a and b are acked and read, and c was sent last and its ack is lost."""
    made = History()
    made.sends(b"a")
    made.acks(b"a", 0)
    made.sends(b"b")
    made.acks(b"b", 1)
    made.sends(b"c")
    made.reads(0, message(0, b"a"))
    made.reads(1, message(1, b"b"))
    return made


def check(made, leader, **others):
    return made.check({"s0": leader, **others}, "s0")


def test_valid_history_has_no_findings():
    made = history()
    assert check(made, log(*VALUES), s1=log(*VALUES)) == []


@pytest.mark.parametrize(
    ("held", "text"),
    [
        (log(b"b"), "b'a' was acked at 0, where Held(value=b'b'"),
        (log(b"a", b"c"), "was read at 1, where Held(value=b'c'"),
        (log(b"a", b"b", b"x"), "b'x' was never sent"),
        (log(b"a", b"b", b"c", b"c"), "b'c' was sent once, and is there 2 times"),
        (log(b"c", b"b", b"a"), "b'c' is at 0, and was sent after 1 was acked"),
        ({0: log(b"a")[0], 2: log(*VALUES)[2]}, "offsets are missing"),
    ],
)
def test_invalid_leader_log_is_found(held, text):
    assert any(text in finding for finding in check(history(), held))


def test_different_replica_is_found():
    (found,) = check(history(), log(*VALUES), s1=log(b"a", b"b"))
    assert found.startswith("s1 has None at 2, and s0 has Held(value=b'c'")
    other = {**log(*VALUES), 2: Held.of(message(2, b"c", timestamp=2))}
    (found,) = check(history(), log(*VALUES), s1=other)
    assert found.startswith("s1 has Held(value=b'c'")


def test_invalid_reads_are_found():
    made = history()
    made.reads(2, message(3, b"c"))
    made.reads(1, message(1, b"b", headers={"n": b"1"}))
    found = check(made, log(*VALUES))
    assert "a reader at 2 got 3" in found
    assert any(finding.startswith("offset 1 was ") for finding in found)


def test_ack_with_unexpected_offset_is_found():
    made = History()
    made.sends(b"a")
    made.acks(b"a", 0, expected=1)
    assert check(made, log(b"a")) == ["b'a' was acked at 0, and was for 1 only"]


def test_reordered_messages_of_a_pipelined_publisher_are_found():
    made = History()
    for value in VALUES:
        made.sends(value)
    made.acks_in_order([(b"a", 0), (b"b", 2), (b"c", 1)])
    assert check(made, log(b"a", b"c", b"b")) == ["b'c' was acked at 1, and was sent after b'b' at 2"]


def test_partition_assigned_twice_in_an_epoch_is_found():
    made = Assignments()
    for epoch, member in ((0, "a"), (0, "b"), (7, "a"), (7, "a"), (9, "b")):
        made.serves(epoch, 0, member)
    assert made.findings == []
    made.serves(7, 0, "b")
    assert made.findings == ["a and b both read partition 0 in epoch 7"]


def test_refused_message_that_is_stored_is_found():
    made = history()
    made.refuses(b"c", "the disk is full")
    assert check(made, log(b"a", b"b")) == []
    assert check(made, log(*VALUES)) == ["b'c' is stored at 2, but was refused: the disk is full"]


def test_latest_that_misses_an_earlier_ack_is_found():
    made = history()
    made.answers_latest(made.latest_floor, None, "s1")
    assert check(made, log(*VALUES)) == ["latest went back from offset 1 to -1 (s1)"]


def test_latest_may_go_back_only_between_overlapping_calls():
    made = history()
    overlapping = made.latest_floor
    made.answers_latest(made.latest_floor, message(2, b"c"), "s0")
    made.answers_latest(overlapping, message(1, b"b"), "s1")
    assert check(made, log(*VALUES)) == []
    made.answers_latest(made.latest_floor, message(1, b"b"), "s1")
    assert check(made, log(*VALUES)) == ["latest went back from offset 2 to 1 (s1)"]


def test_latest_that_returns_an_uncommitted_message_is_found():
    made = history()
    made.answers_latest(made.latest_floor, message(2, b"c"), "s0")
    (found,) = check(made, log(b"a", b"b"))
    assert "was read at 2, where None is" in found
