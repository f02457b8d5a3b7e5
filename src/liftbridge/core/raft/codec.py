"""Encodes Raft messages as protobuf (`proto/internal.proto`), and decodes them strictly.

Anyone who can reach the port can send bytes, so everything that a real node would never send raises
`CodecError`: an unknown kind, a counter close to overflow, entries that are not consecutive or have a later
term than their sender, or an inconsistent membership. Unknown fields are ignored, so that later versions can
add fields during a rolling upgrade.
"""

from __future__ import annotations

from google.protobuf.message import DecodeError

from liftbridge.core.raft.members_codec import MembershipDecodeError, decode_members, encode_members
from liftbridge.core.raft.messages import (
    AppendEntriesReply,
    AppendEntriesRequest,
    EntryKind,
    RaftLogEntry,
    RaftMessageBase,
    RemovalNotice,
    SnapshotChunk,
    SnapshotMeta,
    SnapshotReply,
    TimeoutNow,
    VoteReply,
    VoteRequest,
)
from liftbridge.proto import internal_pb2

# For each body type of a `RaftMessage`: the message class, and the fields that need no conversion.
_PLAIN: dict[str, tuple[type[RaftMessageBase], tuple[str, ...]]] = {
    "vote_request": (VoteRequest, ("pre", "last_index", "last_term", "ballot", "forced")),
    "vote_reply": (VoteReply, ("pre", "granted", "to_incarnation", "ballot")),
    "append": (AppendEntriesRequest, ("sequence", "prev_index", "prev_term", "commit")),
    "append_reply": (
        AppendEntriesReply,
        (
            "to_incarnation",
            "sequence",
            "accepted",
            "match",
            "prev_index",
            "hint_index",
            "hint_term",
            "last_index",
        ),
    ),
    "snapshot_chunk": (SnapshotChunk, ("sequence", "offset", "total", "checksum", "data")),
    "snapshot_reply": (SnapshotReply, ("to_incarnation", "sequence", "index", "received", "installed")),
    "timeout_now": (TimeoutNow, ()),
    "removed": (RemovalNotice, ("index",)),
}
_NAMES = {kind: name for name, (kind, _) in _PLAIN.items()}
_HEADER = ("source", "target", "term", "incarnation")
_RANDOM_IDS = ("source", "target", "incarnation", "to_incarnation")  # may use all 64 bits

MAX_MESSAGE_BYTES = 64 << 20
"""The message size limit, twice that of a Raft entry (`broker/metadata/journal_format.py`)."""
MAX_NUMBER = (1 << 63) - 1
"""Maximum of terms, indexes and other counters."""


class CodecError(ValueError):
    """The bytes are not a valid Raft message."""


def encode_message(message: RaftMessageBase) -> bytes:
    name = _NAMES[type(message)]
    written = internal_pb2.RaftMessage(**{field: getattr(message, field) for field in _HEADER})
    body = getattr(written, name)
    body.SetInParent()
    for field in _PLAIN[name][1]:
        setattr(body, field, getattr(message, field))
    if isinstance(message, AppendEntriesRequest):
        for entry in message.entries:
            body.entries.add(index=entry.index, term=entry.term, kind=entry.kind, data=entry.data)
    elif isinstance(message, SnapshotChunk):
        body.meta.index = message.meta.index
        body.meta.term = message.meta.term
        body.meta.members.ParseFromString(encode_members(message.meta.members))
    return written.SerializeToString(deterministic=True)


def decode_message(data: bytes) -> RaftMessageBase:
    """Decode a message from `encode_message`. Raises CodecError."""
    if len(data) > MAX_MESSAGE_BYTES:
        raise CodecError(f"a Raft message has {len(data)} bytes, more than {MAX_MESSAGE_BYTES}")
    read = internal_pb2.RaftMessage()
    try:
        read.ParseFromString(data)
    except DecodeError as error:
        raise CodecError("not a Raft message") from error
    name = read.WhichOneof("body")
    if name is None:
        raise CodecError("a Raft message has no body, or one of an unknown type")
    if not read.source or not read.target:
        raise CodecError("a Raft message lacks its source or its target")
    kind, plain = _PLAIN[name]
    body = getattr(read, name)
    fields = {field: getattr(read, field) for field in _HEADER} | {
        field: getattr(body, field) for field in plain
    }
    for field, value in fields.items():
        if field not in _RANDOM_IDS and isinstance(value, int):
            _check_number(field, value)
    if kind is AppendEntriesRequest:
        fields["entries"] = _entries(body, read.term)
    elif kind is SnapshotChunk:
        fields["meta"] = _meta(body.meta, read.term)
        if body.offset + len(body.data) > body.total:
            raise CodecError("a snapshot chunk extends beyond the end of the snapshot")
    elif kind is VoteRequest:
        _check_term(body.last_term, read.term)
    return kind(**fields)


def _check_number(field: str, value: int) -> None:
    if value > MAX_NUMBER:
        raise CodecError(f"a Raft message has {value} for {field}, more than {MAX_NUMBER}")


def _check_term(term: int, of_message: int) -> None:
    """Check that no entry has a higher term than the message that contains it."""
    if term > of_message:
        raise CodecError(f"a message of term {of_message} refers to an entry of term {term}")


def _entries(body: internal_pb2.RaftAppend, of_message: int) -> tuple[RaftLogEntry, ...]:
    entries: list[RaftLogEntry] = []
    index = body.prev_index
    term = body.prev_term
    _check_number("index", index + len(body.entries))
    for read in body.entries:
        index += 1
        if read.index != index or read.term < term:
            raise CodecError(
                f"entry {read.index} of term {read.term} does not follow {index - 1} of term {term}"
            )
        term = read.term
        try:
            kind = EntryKind(read.kind)
            if kind is EntryKind.MEMBERS:
                decode_members(read.data)
        except MembershipDecodeError as error:
            raise CodecError(f"entry {index}: {error}") from error
        except ValueError as error:
            raise CodecError(
                f"entry {index} is of kind {read.kind}, which this version does not know"
            ) from error
        entries.append(RaftLogEntry(index, term, kind, read.data))
    _check_term(term, of_message)
    return tuple(entries)


def _meta(read: internal_pb2.RaftSnapshotMeta, of_message: int) -> SnapshotMeta:
    _check_number("index", read.index)
    _check_term(read.term, of_message)
    try:
        members = decode_members(read.members.SerializeToString())
    except MembershipDecodeError as error:
        raise CodecError(f"a snapshot: {error}") from error
    return SnapshotMeta(read.index, read.term, members)
