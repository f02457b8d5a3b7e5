"""Messages between nodes as bytes."""

from __future__ import annotations

import contextlib

import pytest
from hypothesis import given
from hypothesis import strategies as st
from raft_strategies import (
    MESSAGES,
)

from liftbridge.core.raft import (
    AppendEntriesRequest,
    CodecError,
    EntryKind,
    MembershipDecodeError,
    RaftLogEntry,
    decode_members,
    decode_message,
    encode_members,
    encode_message,
)
from liftbridge.core.raft.codec import MAX_MESSAGE_BYTES
from liftbridge.proto import internal_pb2


@given(message=MESSAGES)
def test_encoded_message_is_decoded_unchanged(message):
    assert decode_message(encode_message(message)) == message


@given(data=st.binary(max_size=200))
def test_random_bytes_raise_only_codec_error(data):
    with contextlib.suppress(CodecError):
        decode_message(data)


@given(message=MESSAGES, cut=st.integers(0, 200), changed=st.binary(max_size=3))
def test_changed_message_decodes_or_raises_codec_error(message, cut, changed):
    data = encode_message(message)
    with contextlib.suppress(CodecError):
        decode_message(data[:cut] + changed + data[cut + len(changed) :])


def written(**fields):
    return internal_pb2.RaftMessage(**{"source": 1, "target": 2, "term": 9} | fields).SerializeToString()


APPEND, ENTRY = internal_pb2.RaftAppend, internal_pb2.RaftEntry


@pytest.mark.parametrize(
    ("data", "text"),
    [
        (b"\xff", "not a Raft message"),
        (written(), "has no body"),
        (internal_pb2.RaftMessage(target=1, timeout_now={}).SerializeToString(), "lacks its source"),
        (internal_pb2.RaftMessage(source=1, timeout_now={}).SerializeToString(), "lacks its source"),
        (written(append=APPEND(prev_index=3, entries=[ENTRY(index=5, kind=2)])), "does not follow 3"),
        (written(append=APPEND(prev_term=3, entries=[ENTRY(index=1, term=2, kind=2)])), "does not follow"),
        (written(append=APPEND(entries=[ENTRY(index=1, kind=9)])), "kind 9"),
        (written(append=APPEND(entries=[ENTRY(index=1, kind=3, data=b"\xff")])), "entry 1: the members"),
        (written(snapshot_chunk={"offset": 2, "total": 3, "data": b"xy"}), "beyond the end"),
        (written(append=APPEND(entries=[ENTRY(index=1, term=10, kind=2)])), "term 9 refers to .* term 10"),
        (written(append=APPEND(prev_term=10)), "term 9 refers to .* term 10"),
        (written(append=APPEND(prev_index=2**63)), "for prev_index"),
        (written(append=APPEND(prev_index=2**63 - 1, entries=[ENTRY(index=2**63, kind=2)])), "for index"),
        (written(vote_request={"last_term": 10}), "term 9 refers to .* term 10"),
        (written(term=2**63, timeout_now={}), "for term"),
        (written(snapshot_chunk={"meta": {"term": 10}}), "term 9 refers to .* term 10"),
        (written(snapshot_chunk={"meta": {"index": 2**63}}), "for index"),
        (written(snapshot_chunk={"meta": {"members": {"voters": [1], "learners": [1]}}}), "contradict"),
    ],
    ids=lambda each: each if isinstance(each, str) else "",
)
def test_invalid_message_raises_codec_error(data, text):
    with pytest.raises(CodecError, match=text):
        decode_message(data)


def test_message_beyond_limits_raises_codec_error():
    entry = RaftLogEntry(1, 1, EntryKind.COMMAND, bytes(MAX_MESSAGE_BYTES // 2))
    message = AppendEntriesRequest(1, 2, 1, 5, 1, 0, 0, (entry,), 0)
    assert decode_message(encode_message(message)) == message
    with pytest.raises(CodecError, match="more than"):
        decode_message(bytes(MAX_MESSAGE_BYTES + 1))


@given(data=st.binary(max_size=60))
def test_random_members_decode_or_raise_members_error(data):
    with contextlib.suppress(MembershipDecodeError):
        members = decode_members(data)
        assert not members.voters & members.learners
        assert decode_members(encode_members(members)) == members
