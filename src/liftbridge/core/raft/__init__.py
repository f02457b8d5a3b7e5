"""Raft, which replicates the metadata. A pure core: its caller stores, sends and applies what it returns."""

from __future__ import annotations

from liftbridge.core.raft.codec import CodecError, decode_message, encode_message
from liftbridge.core.raft.core import Raft
from liftbridge.core.raft.invariant import InvariantError
from liftbridge.core.raft.members_codec import MembersError, decode_members, encode_members
from liftbridge.core.raft.messages import (
    Append,
    AppendReply,
    Entry,
    EntryKind,
    HardState,
    Members,
    Message,
    NodeId,
    RemovalNotice,
    Snapshot,
    SnapshotChunk,
    SnapshotMeta,
    SnapshotReply,
    TimeoutNow,
    VoteReply,
    VoteRequest,
)
from liftbridge.core.raft.options import Options
from liftbridge.core.raft.ready import MembershipRefusal, Ready, Role, StoredRaftState

__all__ = [
    "Append",
    "AppendReply",
    "CodecError",
    "Entry",
    "EntryKind",
    "HardState",
    "InvariantError",
    "Members",
    "MembersError",
    "Message",
    "NodeId",
    "Options",
    "Raft",
    "Ready",
    "MembershipRefusal",
    "RemovalNotice",
    "Role",
    "Snapshot",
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
