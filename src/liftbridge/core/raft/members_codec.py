"""Encodes the Raft membership as protobuf (`proto/internal.proto`), for log entries and snapshots."""

from __future__ import annotations

from google.protobuf.message import DecodeError

from liftbridge.core.raft.messages import RaftMembership
from liftbridge.proto import internal_pb2


class MembershipDecodeError(ValueError):
    """The bytes are not a valid Raft membership."""


def encode_members(members: RaftMembership) -> bytes:
    """Encode members. Equal members have equal encodings."""
    return internal_pb2.RaftMembers(
        voters=sorted(members.voters), learners=sorted(members.learners)
    ).SerializeToString(deterministic=True)


def decode_members(data: bytes) -> RaftMembership:
    """Decode members. Raises MembershipDecodeError."""
    message = internal_pb2.RaftMembers()
    try:
        message.ParseFromString(data)
    except DecodeError as error:
        raise MembershipDecodeError("the members of the cluster cannot be decoded") from error
    voters = frozenset(message.voters)
    learners = frozenset(message.learners)
    if voters & learners or 0 in voters | learners:
        raise MembershipDecodeError(
            "the members of the cluster contradict each other: id 0, or a voter that is a learner"
        )
    return RaftMembership(voters, learners)
