"""Checks requests before they go to the cluster: pure functions of plain values.

The order of the checks is part of the contract, because it decides which error a request with several faults
gets. The server that answers the client calls `check_create_stream`. The controller calls
`resolve_replication_factor`, after authorization and forwarding.

A name is never used as a path: files and internal subjects have the UUID of the stream. Names are restricted
nevertheless, so that they can be displayed, typed, quoted in a URL and written in a policy file.

NATS has a line protocol. A blank or a line break inside a subject would end it early, and turn the rest of
the line into a command. So subjects, groups and inboxes are checked for characters that NATS cannot transmit.
"""

from __future__ import annotations

import re
import unicodedata
import uuid
from collections.abc import Collection, Sequence

from liftbridge.core.metadata.model import StreamRecord, StreamSettings
from liftbridge.protocol.metadata_errors import MetadataError, invalid
from liftbridge.protocol.names import ACTIVITY_STREAM as ACTIVITY_STREAM
from liftbridge.protocol.names import CURSORS_STREAM as CURSORS_STREAM
from liftbridge.protocol.names import DEAD_LETTER_SUFFIX, STREAM_NAME
from liftbridge.protocol.names import MAX_NAME_LENGTH as MAX_NAME_LENGTH
from liftbridge.protocol.names import RESERVED_NAMES as RESERVED_NAMES
from liftbridge.protocol.reasons import Reason
from liftbridge.protocol.stream_settings import FIELDS
from liftbridge.protocol.subjects import has_wildcards

MAX_PARTITIONS = 100_000
# nats-server reads at most 4096 bytes of a command line. A subject shares this space with a reply subject or
# a queue group.
MAX_SUBJECT_BYTES = 2048
MAX_SUBJECTS = 256
# With `key_from_subject`, NATS sends each message to every partition.
MAX_SHARING_PARTITIONS = 128
MAX_GROUP_BYTES = 1024

# The first tokens of the subjects that NATS reserves for itself.
_NATS_TOKENS = frozenset({"$SYS", "$JS", "$NRG"})
# Spaces and control characters, which NATS does not allow in subjects and groups.
_FORBIDDEN_CHARACTER = re.compile(r"[\x00-\x20\x7f]")
_DEAD_LETTER_SUBJECT = re.compile(r"([^.]+)\.dead\.[0-9a-f]{32}")
_SUBJECT = re.compile(rb"[^\x00-\x20\x7f.]+(?:\.[^\x00-\x20\x7f.]+)*")


def check_create_stream(
    *,
    name: str,
    subject: str,
    group: str,
    partitions: int,
    settings: StreamSettings,
    namespace: str,
    more_subjects: Sequence[str] = (),
    is_copy: bool = False,
) -> int:
    """Validate a request to create a stream, as far as that is possible without the cluster state.

    Subjects below the cluster's `namespace` are internal. Only a restored or mirrored stream (`is_copy`) may
    have the subject of a dead-letter stream. `more_subjects` are checked one by one here, and against each
    other in `stream_subjects.py`.

    Returns the number of partitions to create. Raises INVALID_ARGUMENT if the request is invalid.
    """
    if not name:
        raise invalid("the stream needs a name")
    check_stream_subject(subject)
    if name in RESERVED_NAMES:
        raise invalid(f"the stream name {name!r} is reserved for the server's own stream; choose another")
    _check_name(name)
    if not is_copy or dead_letter_namespace(name, subject) != namespace:
        _check_foreign_subject(subject, namespace)
    _check_group(group)
    partitions = resolve_partitions(partitions, "" if settings.key_from_subject else subject)
    check_settings(settings)
    _check_keyed(name, group, partitions, settings)
    _check_key_from_subject([subject, *more_subjects], partitions, settings)
    _check_nats_acks(subject, settings)
    _check_private_subjects(group, settings)
    check_subject_count([subject, *more_subjects])
    check_more_subjects(more_subjects, settings, namespace)
    return partitions


def check_subject_count(subjects: Collection[str]) -> None:
    """Raise INVALID_ARGUMENT if there are more subjects than one stream may have."""
    if len(subjects) > MAX_SUBJECTS:
        raise invalid(
            f"a stream records at most {MAX_SUBJECTS} subjects, but {len(subjects)} were given; use "
            "wildcards such as 'shop.*'"
        )


def check_more_subjects(subjects: Sequence[str], settings: StreamSettings, namespace: str) -> None:
    """Raise INVALID_ARGUMENT if a subject is malformed, reserved, or incompatible with `settings`."""
    for subject in subjects:
        if not subject:
            raise invalid("one of the subjects is empty")
        check_stream_subject(subject)
        _check_foreign_subject(subject, namespace)
        _check_nats_acks(subject, settings)


def resolve_replication_factor(requested: int, brokers: int, marked: int = 0, down: int = 0) -> int:
    """Return the number of replicas of each partition of a new stream.

    Arguments:
        requested: as in the request, except that the caller has replaced 0. -1 means every server.
        brokers: number of servers that take new partitions.
        marked: number of servers that take none because an operator is draining or removing them.
        down: number of servers that take none because they are stopping, dead or starting.

    Raises MetadataError INVALID_ARGUMENT for any other number below 1, or one above the number of servers.
    """
    assert brokers >= 1, brokers
    if requested == -1:
        return brokers
    if requested < -1:
        raise invalid(
            f"replicationFactor must be positive, 0 for the default or -1 for one on every broker, "
            f"got {requested}"
        )
    if requested > brokers:
        without = f", not counting {marked} that operators have drained or are removing" if marked else ""
        without += f", not counting {down} that {'are' if down > 1 else 'is'} down" if down else ""
        advice = "try again when all brokers are up" if down else "add brokers"
        raise invalid(
            f"replicationFactor {requested} is more than the {brokers} "
            f"broker{'s' if brokers > 1 else ''} of the cluster{without}; lower it or {advice}"
        )
    return requested or 1


def check_add_partitions(name: str, subject: str, partitions: int) -> None:
    """Raise INVALID_ARGUMENT if a stream is internal or cannot have this many partitions."""
    if name in RESERVED_NAMES:
        raise invalid(f"stream {name!r} is internal, and its number of partitions cannot change")
    resolve_partitions(partitions, subject)


def check_delete_stream(name: str) -> None:
    """Raise INVALID_ARGUMENT if the stream is internal, since clients may not delete internal streams."""
    if name in RESERVED_NAMES:
        raise invalid(f"stream {name!r} is the server's own internal stream and cannot be deleted")


def check_edit_stream(
    stream: StreamRecord,
    settings: StreamSettings,
    reset: Collection[str],
    added: Collection[str] = (),
    removed: Collection[str] = (),
) -> None:
    """Raise INVALID_ARGUMENT if a request to edit a stream's settings and subjects is invalid."""
    _check_not_reserved(stream.name, "its settings cannot be changed")
    check_settings(settings)
    _check_private_subjects(stream.group, settings)
    changed = {*reset, *settings.given()}
    check_subject_count(added)
    check_subject_count(removed)
    if not (changed or added or removed):
        raise MetadataError(
            Reason.NOTHING_TO_CHANGE, f"no setting of stream {stream.name!r} is to be changed"
        )
    for name in changed:
        if name not in FIELDS:
            raise invalid(f"there is no setting {shown(name)}")
        if name in reset and getattr(settings, name) is not None:
            raise invalid(f"{FIELDS[name].request_field} cannot be set and reset at once")
    if "encryption" in changed:
        raise invalid(
            f"encryption of stream {stream.name!r} cannot be changed, because stored messages would not be "
            "converted; create a new stream with the desired encryption and copy the messages to it"
        )
    if "key_from_subject" in changed or (
        "keyed" in changed and stream.settings.is_keyed and not settings.keyed
    ):
        raise invalid(
            f"stream {stream.name!r} cannot stop being keyed or change keyFromSubject, because its keys "
            "and its writers depend on that; create a new stream, and publish the messages to it"
        )
    _check_keyed(stream.name, stream.group, len(stream.partitions), settings)
    for subject in stream.subjects:
        if subject not in removed:
            _check_nats_acks(subject, settings)
    fewest = stream.fewest_replicas
    if (settings.min_isr or 0) > fewest:
        raise invalid(
            f"minIsr {settings.min_isr} is more than the {fewest} replicas of stream {stream.name!r}, so no "
            "message could be committed; add replicas first with "
            f"`liftbridge cluster replicas {stream.name} {settings.min_isr}`"
        )


def check_purge_stream(name: str) -> None:
    """Raise INVALID_ARGUMENT if the stream is internal, since clients may not purge internal streams."""
    _check_not_reserved(name, "the server needs its messages")


def _check_not_reserved(name: str, why: str) -> None:
    if name in RESERVED_NAMES:
        raise invalid(f"stream {name!r} is the server's own internal stream: {why}")


def check_stream_subject(subject: str) -> None:
    """Raise INVALID_ARGUMENT unless `subject` is a valid NATS subject. Wildcards are allowed."""
    if not subject:
        raise MetadataError(Reason.SUBJECT_MISSING, "the stream needs a NATS subject")
    unfit = _FORBIDDEN_CHARACTER.search(subject)
    if unfit:
        raise invalid(
            f"subject {shown(subject)} contains {unfit.group()!r}; NATS subjects have no blanks or "
            "control characters"
        )
    tokens = subject.split(".")
    if "" in tokens:
        raise invalid(f"subject {shown(subject)} has an empty token; remove leading, trailing or double dots")
    if ">" in tokens[:-1]:
        raise invalid(f"subject {shown(subject)}: the wildcard '>' can only be the last token")
    if len(subject.encode()) > MAX_SUBJECT_BYTES:
        raise invalid(f"subject {shown(subject)} is longer than {MAX_SUBJECT_BYTES} bytes")


def check_publish_subject(subject: bytes) -> None:
    """Raise INVALID_ARGUMENT unless the UTF-8 bytes are a valid NATS subject to publish to.

    Wildcard tokens are allowed, because messages for a stream on `foo.*` are published to the literal subject
    `foo.*`, which NATS accepts.
    """
    _check_subject_bytes(subject, "subject")


def belongs_to_servers(subject: str, namespace: str) -> bool:
    """Whether a NATS subject is in the namespace reserved for the cluster's internal traffic."""
    return subject.split(".", 1)[0] == namespace


def dead_letter_subject(namespace: str, origin: uuid.UUID) -> str:
    """Return the subject of a dead-letter stream that the servers create. No other stream records it."""
    return f"{namespace}.dead.{origin.hex}"


def dead_letter_namespace(name: str, subject: str) -> str | None:
    """Return the cluster namespace in a dead-letter stream's subject, or None for any other stream."""
    match = _DEAD_LETTER_SUBJECT.fullmatch(subject) if name.endswith(DEAD_LETTER_SUFFIX) else None
    return match and match[1]


def records_requests(subject: str) -> bool:
    """Whether a stream on this subject would also record other programs' NATS requests and replies."""
    return subject == ">" or subject.startswith("*.")


def check_ack_inbox(inbox: bytes) -> None:
    """Raise INVALID_ARGUMENT unless a client's ack inbox, given as UTF-8 bytes, is a valid NATS subject.

    Wildcards are refused, because the server subscribes to the inbox while it waits, and could mistake
    another message for the ack.
    """
    _check_subject_bytes(inbox, "ackInbox")
    if not {b"*", b">"}.isdisjoint(inbox.split(b".")):
        raise invalid(f"ackInbox {shown(inbox)} contains a wildcard; use a literal subject")


def shown(value: str | bytes) -> str:
    """Return a quoted, shortened form of a client's text for an error message."""
    text = value.decode(errors="replace") if isinstance(value, bytes) else value
    return repr(text if len(text) <= 80 else f"{text[:77]}...")


def is_stream_name(text: str) -> bool:
    """Whether a stream can have this name."""
    return len(text) <= MAX_NAME_LENGTH and STREAM_NAME.fullmatch(text) is not None


def _check_name(name: str) -> None:
    if name in {".", ".."}:
        raise invalid(f"the stream name {name!r} is not allowed")
    if len(name) > MAX_NAME_LENGTH:
        raise invalid(
            f"the stream name {shown(name)} has {len(name)} characters; at most {MAX_NAME_LENGTH} are allowed"
        )
    if not unicodedata.is_normalized("NFC", name):
        raise invalid(
            f"the stream name {shown(name)} has letters and accents as separate characters; "
            f"write {unicodedata.normalize('NFC', name)!r} in Unicode's composed form (NFC)"
        )
    if not STREAM_NAME.fullmatch(name):
        raise invalid(
            f"the stream name {shown(name)} contains characters other than letters, digits and ._:@- ; "
            "write other characters percent-encoded, such as %2F for a slash"
        )


def _check_foreign_subject(subject: str, namespace: str) -> None:
    first = subject.split(".", 1)[0]
    if first in _NATS_TOKENS:
        raise invalid(f"subject {shown(subject)}: subjects under {first!r} belong to NATS itself")
    if belongs_to_servers(subject, namespace):
        raise invalid(
            f"subject {shown(subject)}: subjects under {namespace!r} belong to the servers of this cluster"
        )


def _check_group(group: str) -> None:
    unfit = _FORBIDDEN_CHARACTER.search(group)
    if unfit:
        raise invalid(
            f"group {shown(group)} contains {unfit.group()!r}; NATS queue groups have no blanks or "
            "control characters"
        )
    if len(group.encode()) > MAX_GROUP_BYTES:
        raise invalid(f"group {shown(group)} is longer than {MAX_GROUP_BYTES} bytes")


def resolve_partitions(requested: int, subject: str) -> int:
    """Return the partition count for a new stream, where a requested count of 0 means 1.

    Raises INVALID_ARGUMENT if the count is out of range, or is above 1 for a subject that ends in `>`.
    """
    if requested < 0:
        raise invalid(f"partitions must not be negative, got {requested}")
    if requested > MAX_PARTITIONS:
        raise invalid(f"partitions must be at most {MAX_PARTITIONS}, got {requested}")
    if requested > 1 and (subject == ">" or subject.endswith(".>")):
        raise invalid(
            f"subject {shown(subject)} ends in '>', so nothing can be appended to it for further partitions; "
            "use one partition or another subject, or create the stream with keyFromSubject "
            "(--key-from-subject N), which chooses the partition by the first N tokens of the subject"
        )
    return requested or 1


def check_settings(settings: StreamSettings) -> None:
    """Raise INVALID_ARGUMENT if a stream setting is negative or is not one of its allowed values."""
    for name, value in settings.given().items():
        setting = FIELDS[name]
        if setting.words and value not in setting.words:
            raise invalid(
                f"{setting.request_field} must be one of {', '.join(setting.words)}, or empty for the "
                f"server's setting; got {shown(value)}"
            )
        if not setting.words and value < 0:
            raise invalid(f"{setting.request_field} must not be negative, got {value}")


def _check_keyed(name: str, group: str, partitions: int, settings: StreamSettings) -> None:
    if settings.is_keyed and group:
        raise invalid(
            f"a keyed stream cannot be in the load-balance group {shown(group)}, which would spread each key "
            "over several streams; use partitions instead of the group"
        )
    if settings.is_keyed and partitions > 1 and name.endswith(DEAD_LETTER_SUFFIX):
        raise invalid(f"stream {name!r} can be keyed only with one partition, which gets all dead letters")


def _check_key_from_subject(subjects: Sequence[str], partitions: int, settings: StreamSettings) -> None:
    if not (tokens := settings.key_from_subject):
        return
    if partitions > MAX_SHARING_PARTITIONS:
        raise invalid(
            f"with keyFromSubject, NATS sends each message to every partition, so there can be at most "
            f"{MAX_SHARING_PARTITIONS}; got {partitions}"
        )
    keys = {tuple(subject.split(".")[:tokens]) for subject in subjects}
    if len(keys) == 1 and not has_wildcards(key := list(keys.pop())):
        raise invalid(
            f"with keyFromSubject {tokens}, every message would have the key {shown('.'.join(key))}; use a "
            "subject with a wildcard, such as 'devices.*', and count the tokens up to and including it"
        )


def _check_private_subjects(group: str, settings: StreamSettings) -> None:
    if settings.nats_copies is False and group:
        raise invalid(
            f"natsCopies cannot be turned off in the load-balance group {shown(group)}, because NATS chooses "
            "the member that stores each message; use partitions instead of the group"
        )
    if settings.nats_plain and group:
        raise invalid(
            f"natsPlain cannot be combined with the load-balance group {shown(group)}, because another "
            "member of the group would store each message a second time; use partitions instead of the group"
        )


def _check_nats_acks(subject: str, settings: StreamSettings) -> None:
    if settings.nats_acks and records_requests(subject):
        raise invalid(
            f"with natsAcks, a stream on subject {shown(subject)} would answer the requests meant for other "
            "NATS services; use a subject that begins with a word instead of a wildcard"
        )


def _check_subject_bytes(subject: bytes, what: str) -> None:
    if not _SUBJECT.fullmatch(subject):
        raise invalid(
            f"{what} {shown(subject)} is not a NATS subject: it must consist of tokens that are separated by "
            "single dots and have no blanks or control characters"
        )
    if len(subject) > MAX_SUBJECT_BYTES:
        raise invalid(f"{what} {shown(subject)} is longer than {MAX_SUBJECT_BYTES} bytes")
