"""Hypothesis strategies for all messages of Raft."""

from __future__ import annotations

from hypothesis import strategies as st

from liftbridge.core.raft import (
    AppendEntriesReply,
    AppendEntriesRequest,
    EntryKind,
    RaftLogEntry,
    RaftMembership,
    RemovalNotice,
    SnapshotChunk,
    SnapshotMeta,
    SnapshotReply,
    TimeoutNow,
    VoteReply,
    VoteRequest,
    encode_members,
)

NUMBER = st.integers(0, 2**63 - 1)
TERM = st.integers(0, 2**62)
NODE = st.integers(1, 2**64 - 1)
DRAWN = st.integers(0, 2**64 - 1)
HEADER = (NODE, NODE, NUMBER, DRAWN)
MEMBERS = st.sets(NODE, max_size=6).flatmap(
    lambda nodes: st.sets(st.sampled_from(sorted(nodes) or [1])).map(
        lambda some: RaftMembership(frozenset(some), frozenset(nodes - some))
    )
)


@st.composite
def appends(draw):
    prev, term = draw(st.integers(0, 2**32)), draw(st.integers(0, 2**32))
    entries = []
    first_term = term
    for index in range(prev + 1, prev + 1 + draw(st.integers(0, 5))):
        term += draw(st.integers(0, 3))
        kind = draw(st.sampled_from(EntryKind))
        data = encode_members(draw(MEMBERS)) if kind is EntryKind.MEMBERS else draw(st.binary(max_size=20))
        entries.append(RaftLogEntry(index, term, kind, data))
    header = [draw(NODE), draw(NODE), term + draw(TERM), draw(DRAWN)]
    return AppendEntriesRequest(*header, draw(NUMBER), prev, first_term, tuple(entries), draw(NUMBER))


@st.composite
def chunks(draw):
    meta = SnapshotMeta(draw(NUMBER), draw(TERM), draw(MEMBERS))
    data, offset = draw(st.binary(max_size=50)), draw(st.integers(0, 2**40))
    total = offset + len(data) + draw(st.integers(0, 100))
    header = [draw(NODE), draw(NODE), meta.term + draw(TERM), draw(DRAWN)]
    return SnapshotChunk(*header, draw(NUMBER), meta, offset, total, draw(st.integers(0, 2**32 - 1)), data)


@st.composite
def vote_requests(draw):
    last_term = draw(TERM)
    header = [draw(NODE), draw(NODE), last_term + draw(TERM), draw(DRAWN)]
    return VoteRequest(
        *header, draw(st.booleans()), draw(NUMBER), last_term, draw(NUMBER), draw(st.booleans())
    )


MESSAGES = st.one_of(
    vote_requests(),
    st.builds(VoteReply, *HEADER, st.booleans(), st.booleans(), DRAWN, NUMBER),
    appends(),
    st.builds(AppendEntriesReply, *HEADER, DRAWN, NUMBER, st.booleans(), *[NUMBER] * 5),
    chunks(),
    st.builds(SnapshotReply, *HEADER, DRAWN, NUMBER, NUMBER, NUMBER, st.booleans()),
    st.builds(TimeoutNow, *HEADER),
    st.builds(RemovalNotice, *HEADER, NUMBER),
)
