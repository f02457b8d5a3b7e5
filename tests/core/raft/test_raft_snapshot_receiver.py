"""A snapshot that arrives in chunks: it is complete and unchanged, or it is rejected."""

from __future__ import annotations

import zlib
from dataclasses import replace

from hypothesis import given
from hypothesis import strategies as st

from liftbridge.core.raft import RaftMembership, SnapshotChunk, SnapshotMeta
from liftbridge.core.raft.snapshot_receiver import SnapshotReceiver

META = SnapshotMeta(9, 2, RaftMembership(frozenset({1, 2})))


def pieces(state, size, **changed):
    """The chunks of a snapshot in order, at least one."""
    return [
        replace(
            SnapshotChunk(2, 1, 2, 5, 1, META, at, len(state), zlib.crc32(state), state[at : at + size]),
            **changed,
        )
        for at in range(0, max(len(state), 1), size)
    ]


@given(state=st.binary(max_size=60), size=st.integers(1, 20), chance=st.randoms(use_true_random=False))
def test_snapshot_arrives_despite_lost_doubled_and_late_chunks(state, size, chance):
    incoming, sent = SnapshotReceiver(), pieces(state, size)
    taken = None
    for _ in range(400):
        # The sender goes on from what is there, and old pieces come in between.
        wanted = next((each for each in sent if each.offset == incoming.received), sent[-1])
        taken = incoming.take(chance.choice([wanted, chance.choice(sent)]))
        if taken is not None:
            break
    assert taken == state
    assert incoming.received == 0


@given(first=st.binary(min_size=4, max_size=30), other=st.binary(min_size=4, max_size=30))
def test_pieces_of_two_snapshots_are_not_mixed(first, other):
    incoming = SnapshotReceiver()
    (begun, *_), (whole,) = pieces(first, 2), pieces(other, 100, source=3)
    assert incoming.take(begun) is None
    assert incoming.take(whole) == other


def test_chunk_of_another_snapshot_does_not_continue_this_one():
    for changed in (
        {"source": 3},
        {"incarnation": 6},
        {"meta": SnapshotMeta(10, 2, META.members)},
        {"total": 7},
        {"checksum": 1},
    ):
        incoming = SnapshotReceiver()
        first, second, _ = pieces(b"abcdef", 2)
        incoming.take(first)
        assert incoming.take(replace(second, **changed)) is None
        assert incoming.received == 0, f"a piece that differs by {changed} does not continue it"


def test_snapshot_with_wrong_checksum_is_requested_again():
    incoming = SnapshotReceiver()
    first, second = pieces(b"abcd", 2)
    incoming.take(first)
    assert incoming.take(replace(second, data=b"xx")) is None
    assert incoming.received == 0
    incoming.take(first)
    assert incoming.take(second) == b"abcd"


def test_snapshot_longer_than_announced_is_rejected():
    incoming = SnapshotReceiver()
    (only,) = pieces(b"abcd", 4)
    longer = b"abcde"
    assert incoming.take(replace(only, data=longer, checksum=zlib.crc32(longer))) is None


def test_empty_snapshot_is_complete():
    (only,) = pieces(b"", 4)
    assert SnapshotReceiver().take(only) == b""


def test_partial_snapshot_is_dropped_when_not_newer():
    incoming = SnapshotReceiver()
    incoming.take(pieces(b"abcd", 2)[0])
    incoming.clear_up_to(8)
    assert incoming.received == 2
    incoming.clear_up_to(9)
    assert incoming.received == 0
