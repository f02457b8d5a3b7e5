"""Raft, which replicates the metadata. A pure core: its caller stores, sends and applies what it returns."""

from __future__ import annotations

from liftbridge.core.raft.codec import CodecError, decode_message, encode_message
from liftbridge.core.raft.core import RaftStateMachine
from liftbridge.core.raft.invariant import InvariantError
from liftbridge.core.raft.members_codec import MembershipDecodeError, decode_members, encode_members
from liftbridge.core.raft.messages import (
    AppendEntriesReply,
    AppendEntriesRequest,
    EntryKind,
    NodeId,
    RaftHardState,
    RaftLogEntry,
    RaftMembership,
    RaftMessageBase,
    RaftStateSnapshot,
    RemovalNotice,
    SnapshotChunk,
    SnapshotMeta,
    SnapshotReply,
    TimeoutNow,
    VoteReply,
    VoteRequest,
)
from liftbridge.core.raft.options import RaftNodeOptions
from liftbridge.core.raft.ready import MembershipRefusal, RaftNodeRole, RaftReadyBatch, StoredRaftState

__all__ = [
    "AppendEntriesRequest",
    "AppendEntriesReply",
    "CodecError",
    "RaftLogEntry",
    "EntryKind",
    "RaftHardState",
    "InvariantError",
    "RaftMembership",
    "MembershipDecodeError",
    "RaftMessageBase",
    "NodeId",
    "RaftNodeOptions",
    "RaftStateMachine",
    "RaftReadyBatch",
    "MembershipRefusal",
    "RemovalNotice",
    "RaftNodeRole",
    "RaftStateSnapshot",
    "SnapshotChunk",
    "SnapshotMeta",
    "SnapshotReply",
    "StoredRaftState",
    "TimeoutNow",
    "VoteReply",
    "VoteRequest",
    "decode_members",
    "decode_message",
    "encode_members",
    "encode_message",
]
