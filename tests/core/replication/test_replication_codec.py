"""Encoding of replication messages, and rejection of invalid ones."""

from __future__ import annotations

import uuid
from collections import deque
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from keyed_codecs import MAX_NUMBER, FollowerCodec, LeaderCodec
from rounds import soak

from liftbridge.core.replication.messages import (
    BatchInfo,
    FenceReason,
    FetchAcceptedResponse,
    FetchFencedResponse,
    FetchPosition,
    LogDivergedResponse,
    LogStartAheadResponse,
    ReplicationDataMessage,
)
from liftbridge.native._replication import CodecError

KEYS = [(uuid.UUID(int=stream), partition) for stream in (1, 2) for partition in (0, 3)]
NUMBERS = st.one_of(st.integers(0, 5), st.integers(0, MAX_NUMBER))
SMALL = st.integers(0, 3)


@st.composite
def fetches(draw):
    start, end = sorted((draw(NUMBERS), draw(NUMBERS)))
    return FetchPosition("f", draw(SMALL), draw(SMALL), draw(SMALL), end, draw(NUMBERS), draw(NUMBERS), start)


@st.composite
def datas(draw):
    batches, end = [], draw(st.integers(0, 1 << 40))
    for _ in range(draw(st.integers(0, 4))):
        first = end if draw(st.booleans()) else end + draw(SMALL)
        end = first + draw(st.one_of(SMALL, st.integers(0, 1 << 40)))
        batches.append(BatchInfo(first, end, draw(SMALL), draw(st.integers(1, (1 << 32) - 1))))
    return ReplicationDataMessage(
        draw(SMALL), draw(SMALL), tuple(batches), draw(st.integers(-1, 3)), draw(SMALL)
    )


ANSWERS = st.one_of(
    st.builds(FetchAcceptedResponse, NUMBERS, NUMBERS, st.integers(-1, MAX_NUMBER)),
    st.builds(LogDivergedResponse, NUMBERS, NUMBERS, st.integers(-1, MAX_NUMBER), NUMBERS),
    st.builds(LogStartAheadResponse, NUMBERS, NUMBERS, NUMBERS),
    st.builds(FetchFencedResponse, NUMBERS, NUMBERS, st.sampled_from(FenceReason)),
)
STEPS = st.lists(
    st.one_of(
        st.tuples(st.just("state"), st.sampled_from(KEYS), fetches()),
        st.tuples(st.just("forget"), st.sampled_from(KEYS), st.none()),
        st.tuples(st.just("answer"), st.sampled_from(KEYS), ANSWERS),
        st.tuples(st.just("data"), st.sampled_from(KEYS), datas()),
        st.tuples(st.sampled_from(["to leader", "to follower"]), st.none(), st.none()),
    ),
    max_size=40,
)


class Link:
    """Both ends of a link, and the messages in flight."""

    def __init__(self):
        self.follower, self.leader = FollowerCodec(), LeaderCodec("f")
        self.to_leader, self.to_follower = deque(), deque()
        self.dropped = 0

    def do(self, what, key, value):
        if what == "state":
            self.to_leader.append((key, value, self.follower.fetch(key, value)))
        elif what == "forget":
            self.to_leader.append((key, None, self.follower.forget(key)))
        elif what in ("answer", "data"):
            encoded = getattr(self.leader, what)(key, value)
            assert bool(encoded) == self.leader.knows(key)
            if encoded:
                self.to_follower.append((key, value, encoded))
        elif what == "to leader" and self.to_leader:
            self.lead(*self.to_leader.popleft())
        elif what == "to follower" and self.to_follower:
            self.follow(*self.to_follower.popleft())

    def lead(self, key, value, encoded):
        update = self.leader.decode(encoded)
        assert update.fetches == ({} if value is None else {key: value})
        assert update.forgotten == ([key] if value is None and encoded else [])
        assert self.leader.knows(key) == (value is not None)

    def follow(self, key, value, encoded):
        update = self.follower.decode(encoded)
        size = sum(batch.size for batch in value.batches) if isinstance(value, ReplicationDataMessage) else 0
        assert update.payload == size
        if update.messages:
            assert update.messages == [(key, value)]
            assert update.has_receiver == (size > 0)
        else:
            self.dropped += 1
            assert not update.has_receiver


@settings(max_examples=100, deadline=None)
@given(STEPS)
def test_encoded_messages_are_decoded_unchanged(steps):
    link = Link()
    for step in steps:
        link.do(*step)
    while link.to_leader:
        link.do("to leader", None, None)
    while link.to_follower:
        link.do("to follower", None, None)


def test_leader_clock_is_sent_and_returned():
    follower, leader = FollowerCodec(), LeaderCodec("f")
    assert follower.decode(leader.clock(12.5)).clock == 12.5
    stated = follower.fetch(KEYS[0], _stated())
    update = leader.decode(stated + follower.clock(12.5))
    assert (update.clock, list(update.fetches)) == (12.5, [KEYS[0]])


def test_credit_that_a_follower_of_0_9_returns_is_ignored():
    update = LeaderCodec("f").decode(b"\5" + (1000).to_bytes(8, "little"))
    assert (update.clock, list(update.fetches)) == (None, [])


def test_data_of_a_followed_partition_is_kept():
    link = Link()
    for step in (
        ("state", KEYS[0], FetchPosition("f", 1, 1, 1, 0, 0, 0, 0)),
        ("to leader", None, None),
        ("answer", KEYS[0], FetchAcceptedResponse(1, 1, -1)),
        ("data", KEYS[0], ReplicationDataMessage(1, 1, (BatchInfo(0, 1, 1, 10),), -1, 0)),
        ("data", KEYS[0], ReplicationDataMessage(1, 1, (BatchInfo(1, 2, 1, 10),), 0, 0)),
        *[("to follower", None, None)] * 3,
    ):
        link.do(*step)
    assert link.dropped == 0


def test_messages_in_a_session_contain_only_changes():
    codec, other = FollowerCodec(), LeaderCodec("f")
    first = FetchPosition("f", 1, 1, 1, 10, 1, 5, 0)
    assert len(codec.fetch(KEYS[0], first)) == 86
    assert len(codec.fetch(KEYS[0], replace(first, next_offset=11))) == 14
    assert len(codec.fetch(KEYS[0], replace(first, next_offset=11, synced_offset=11))) == 14
    other.decode(FollowerCodec().fetch(KEYS[0], first))
    other.data(KEYS[0], ReplicationDataMessage(1, 1, (BatchInfo(10, 20, 1, 100),), 5, 0))
    assert len(other.data(KEYS[0], ReplicationDataMessage(1, 1, (BatchInfo(20, 30, 1, 100),), 5, 0))) == 17


def test_partition_alias_is_not_reused():
    follower, leader = FollowerCodec(), LeaderCodec("f")
    stated = FetchPosition("f", 1, 1, 1, 0, 0, 0, 0)
    leader.decode(follower.fetch(KEYS[0], stated))
    late = leader.data(KEYS[0], ReplicationDataMessage(1, 1, (BatchInfo(0, 1, 1, 10),), -1, 0))
    follower.forget(KEYS[0])
    follower.fetch(KEYS[1], stated)
    update = follower.decode(late)
    assert (update.messages, update.payload, update.has_receiver) == ([], 10, False)


def test_fetch_position_has_the_authenticated_broker_id():
    update = LeaderCodec("proved").decode(FollowerCodec().fetch(KEYS[0], _stated()))
    assert update.fetches[KEYS[0]].broker == "proved"


def _stated(**changes):
    return replace(FetchPosition("f", 1, 1, 1, 0, 0, 0, 0), **changes)


def _declared():
    leader = LeaderCodec("f")
    leader.decode(FollowerCodec().fetch(KEYS[0], _stated()))
    return leader


def test_position_of_the_copies_is_sent_when_it_changes_and_in_each_new_session():
    follower, leader = _follower(), _declared()
    sizes = []
    for session, copied in (1, 0), (1, 0), (1, 7), (1, 5), (2, 5), (3, -1):
        data = ReplicationDataMessage(1, session, (), 9, 0, copied=copied)
        sizes.append(len(message := leader.data(KEYS[0], data)))
        assert follower.decode(message).messages == [(KEYS[0], data)]
    assert sizes == [48, 8, 16, 16, 48, 40]


def _follower():
    follower = FollowerCodec()
    follower.fetch(KEYS[0], _stated())
    return follower


def _first_data():
    return _declared().data(KEYS[0], ReplicationDataMessage(1, 1, (BatchInfo(7, 8, 1, 10),), -1, 0))


@pytest.mark.parametrize(
    ("message", "words"),
    [
        (b"\x09", "kind 9"),
        (b"\x02\x00\x00", "is incomplete"),
        (b"\x01" + bytes(4) + KEYS[1][0].bytes + bytes(4), "out of sequence"),
        (b"\x01\x01\0\0\0" + KEYS[0][0].bytes + bytes(4), "out of sequence"),
        (b"\x02\x05\0\0\0" + bytes(56), "not declared"),
        (b"\x03\0\0\0\0\x10", "not begun"),
        (b"\x03\x05\0\0\0\x00", "not declared"),
        (b"\x03\0\0\0\0\x01" + b"\xff" * 8, "larger"),
        (b"\x03\0\0\0\0\x08\x05" + bytes(7), "begins at 5 and ends at 0"),
        (b"\x04\x05\0\0\0", "not declared"),
        (b"\x05" + b"\xff" * 8, "larger"),
    ],
)
def test_leader_rejects_invalid_messages(message, words):
    with pytest.raises(CodecError, match=words):
        _declared().decode(message)


def _other(message, position, value):
    return message[:position] + value + message[position + len(value) :]


@pytest.mark.parametrize(
    ("message", "words"),
    [
        (b"\x09", "kind 9"),
        (b"\x01\x00\x00", "is incomplete"),
        (b"\x03\x07\0\0\0" + bytes(24), "never declared"),
        (b"\x01\0\0\0\0" + bytes(16) + b"\xfe" + b"\xff" * 7, "not a valid high watermark"),
        (b"\x03\0\0\0\0" + b"\xff" * 24, "larger"),
        (b"\x04\0\0\0\0" + bytes(16) + b"\x63", "reason 99"),
        (b"\x05\0\0\0\0\x00\0\0", "not named"),
        (b"\x05\0\0\0\0\x10\0\0", "flags 0x10"),
        (b"\x05\0\0\0\0\x03\0\0" + bytes(64), "flags 0x3"),
        (_other(_first_data(), 40, b"\x00"), "has no start offset"),
        (_other(_first_data(), 40, b"\x13"), "flags 0x13"),
        (_other(_first_data(), 41, bytes(4)), "no bytes"),
        (_first_data() + b"\x01", "not the last"),
        (_first_data()[:-1], "is incomplete"),
    ],
)
def test_follower_rejects_invalid_messages(message, words):
    with pytest.raises(CodecError, match=words):
        _follower().decode(message)


@settings(max_examples=soak(100, 300), deadline=None)
@given(st.binary(max_size=200), st.binary(max_size=3), st.integers(0, 200))
def test_random_bytes_raise_only_codec_error(junk, inserted, position):
    valid = _first_data()
    for message in (junk, valid[:position] + inserted + valid[position:], valid + junk):
        try:
            update = _follower().decode(message)
        except CodecError:
            continue
        assert all(key == KEYS[0] for key, _ in update.messages)
    stated = FollowerCodec().fetch(KEYS[0], _stated())
    for message in (junk, stated[:position] + inserted + stated[position:], stated + junk):
        try:
            update = LeaderCodec("f").decode(message)
        except CodecError:
            continue
        assert all(each.broker == "f" for each in update.fetches.values())
