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
from liftbridge.protocol.metadata_errors import invalid
from liftbridge.protocol.stream_settings import FIELDS
from liftbridge.util.words import ACTIVITY_STREAM as ACTIVITY_STREAM
from liftbridge.util.words import CURSORS_STREAM as CURSORS_STREAM
from liftbridge.util.words import DEAD_LETTER_SUFFIX
from liftbridge.util.words import RESERVED_NAMES as RESERVED_NAMES

MAX_NAME_LENGTH = 249
MAX_PARTITIONS = 100_000
# nats-server reads at most 4096 bytes of a command line. A subject shares this space with a reply subject or
# a queue group.
MAX_SUBJECT_BYTES = 2048
MAX_SUBJECTS = 256
MAX_GROUP_BYTES = 1024

# A valid stream name. `\w` matches Unicode letters and digits, not only ASCII.
_NAME = re.compile(r"(?:[\w.:@-]|%[0-9A-Fa-f]{2})+")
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
    """Check a client's request to create a stream, without the cluster state.

    Subjects below the cluster's `namespace` are internal. Only a restored or mirrored stream (`is_copy`) may
    have the subject of a dead-letter stream. `more_subjects` are checked one by one here, and against each
    other in `stream_subjects.py`.

    Returns the number of partitions to create. Raises MetadataError INVALID_ARGUMENT.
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
    partitions = resolve_partitions(partitions, subject)
    check_settings(settings)
    _check_nats_acks(subject, settings)
    _check_nats_plain(group, settings)
    check_subject_count([subject, *more_subjects])
    check_more_subjects(more_subjects, settings, namespace)
    return partitions


def check_subject_count(subjects: Collection[str]) -> None:
    """Check the number of subjects for one stream; MetadataError INVALID_ARGUMENT."""
    if len(subjects) > MAX_SUBJECTS:
        raise invalid(
            f"a stream records at most {MAX_SUBJECTS} subjects, but {len(subjects)} were given; use "
            "wildcards such as 'shop.*'"
        )


def check_more_subjects(subjects: Sequence[str], settings: StreamSettings, namespace: str) -> None:
    """Check subjects that a stream with these settings is to record; MetadataError INVALID_ARGUMENT."""
    for subject in subjects:
        if not subject:
            raise invalid("one of the subjects is empty")
        check_stream_subject(subject)
        _check_foreign_subject(subject, namespace)
        _check_nats_acks(subject, settings)


def resolve_replication_factor(requested: int, brokers: int, marked: int = 0, down: int = 0) -> int:
    """Return the number of replicas of each partition of a new stream.

    Arguments:
        requested: as in the request: 0 means 1, -1 means every broker.
        brokers: number of brokers that take new partitions.
        marked: number of brokers that take none because an operator is draining or removing them.
        down: number of brokers that take none because they are stopping, dead or starting.

    Raises MetadataError INVALID_ARGUMENT for any other number below 1, or one above the number of brokers.
    """
    assert brokers >= 1, brokers
    if requested == -1:
        return brokers
    if requested < -1:
        raise invalid(
            f"replicationFactor must be positive, 0 for one replica or -1 for one on every broker, "
            f"got {requested}"
        )
    if requested > brokers:
        without = f", without {marked} that operators have drained or are removing" if marked else ""
        without += f", without {down} that {'are' if down > 1 else 'is'} down" if down else ""
        advice = "try again when all are up" if down else "add brokers"
        raise invalid(
            f"replicationFactor {requested} is more than the {brokers} "
            f"broker{'s' if brokers > 1 else ''} of the cluster{without}; lower it or {advice}"
        )
    return requested or 1


def check_add_partitions(name: str, subject: str, partitions: int) -> None:
    """Check the number of partitions of a stream on a NATS subject; MetadataError INVALID_ARGUMENT."""
    if name in RESERVED_NAMES:
        raise invalid(f"stream {name!r} is internal, and its number of partitions cannot change")
    resolve_partitions(partitions, subject)


def check_delete_stream(name: str) -> None:
    """Check a client's request to delete a stream; MetadataError INVALID_ARGUMENT for internal streams."""
    if name in RESERVED_NAMES:
        raise invalid(f"stream {name!r} is the server's own and cannot be deleted")


def check_edit_stream(
    stream: StreamRecord,
    settings: StreamSettings,
    reset: Collection[str],
    added: Collection[str] = (),
    removed: Collection[str] = (),
) -> None:
    """Check a request to edit a stream's settings and subjects; MetadataError INVALID_ARGUMENT."""
    _check_not_reserved(stream.name, "its settings cannot be changed")
    check_settings(settings)
    _check_nats_plain(stream.group, settings)
    changed = {*reset, *settings.given()}
    check_subject_count(added)
    check_subject_count(removed)
    if not (changed or added or removed):
        raise invalid(f"no setting of stream {stream.name!r} is to be changed")
    for name in changed:
        if name not in FIELDS:
            raise invalid(f"there is no setting {shown(name)}")
        if name in reset and getattr(settings, name) is not None:
            raise invalid(f"{FIELDS[name].request_field} cannot be set and reset at once")
    if "encryption" in changed:
        raise invalid(
            f"encryption of stream {stream.name!r} cannot be changed, because stored messages would stay as "
            "they are; create another stream and copy them"
        )
    for subject in stream.subjects:
        if subject not in removed:
            _check_nats_acks(subject, settings)
    fewest = min(len(partition.target) for partition in stream.partitions)
    if (settings.min_isr or 0) > fewest:
        raise invalid(
            f"minIsr {settings.min_isr} is more than the {fewest} replicas of stream {stream.name!r}, which "
            f"could commit nothing; add replicas first with `liftbridge cluster replicas {stream.name} "
            f"{settings.min_isr}`"
        )


def check_purge_stream(name: str) -> None:
    """Check a request to purge a stream; MetadataError INVALID_ARGUMENT for internal streams."""
    _check_not_reserved(name, "the server needs its messages")


def _check_not_reserved(name: str, why: str) -> None:
    if name in RESERVED_NAMES:
        raise invalid(f"stream {name!r} is the server's own: {why}")


def check_stream_subject(subject: str) -> None:
    """Check the NATS subject of a stream, wildcards allowed; MetadataError INVALID_ARGUMENT."""
    if not subject:
        raise invalid("the stream needs a NATS subject")
    unfit = _FORBIDDEN_CHARACTER.search(subject)
    if unfit:
        raise invalid(
            f"subject {shown(subject)} contains {unfit.group()!r}; NATS subjects have no blanks or "
            "control characters"
        )
    tokens = subject.split(".")
    if "" in tokens:
        raise invalid(f"subject {shown(subject)} has an empty token; dots stand between two tokens only")
    if ">" in tokens[:-1]:
        raise invalid(f"subject {shown(subject)}: the wildcard '>' can only be the last token")
    if len(subject.encode()) > MAX_SUBJECT_BYTES:
        raise invalid(f"subject {shown(subject)} is longer than {MAX_SUBJECT_BYTES} bytes")


def check_publish_subject(subject: bytes) -> None:
    """Check a subject to publish to, as UTF-8 bytes; MetadataError INVALID_ARGUMENT.

    Wildcard tokens are allowed, because messages for a stream on `foo.*` are published to exactly that text,
    which NATS accepts.
    """
    _check_subject_bytes(subject, "subject")


def belongs_to_servers(subject: str, namespace: str) -> bool:
    """Whether a NATS subject is in the namespace reserved for the cluster's internal traffic."""
    return subject.split(".", 1)[0] == namespace


def dead_letter_subject(namespace: str, origin: uuid.UUID) -> str:
    """Return the subject of a dead-letter stream that the servers create. No other stream records it."""
    return f"{namespace}.dead.{origin.hex}"


def dead_letter_namespace(name: str, subject: str) -> str | None:
    """Return the namespace of the cluster that has created a dead-letter stream. None for other streams."""
    found = _DEAD_LETTER_SUBJECT.fullmatch(subject) if name.endswith(DEAD_LETTER_SUFFIX) else None
    return found and found[1]


def records_requests(subject: str) -> bool:
    """Whether a stream on this subject would also record other programs' NATS requests and replies."""
    return subject == ">" or subject.startswith("*.")


def check_ack_inbox(inbox: bytes) -> None:
    """Check the subject on which a client wants its ack, as UTF-8 bytes; MetadataError INVALID_ARGUMENT.

    Wildcards are refused, because the server subscribes to the inbox while it waits, and could mistake
    another message for the ack.
    """
    _check_subject_bytes(inbox, "ackInbox")
    if not {b"*", b">"}.isdisjoint(inbox.split(b".")):
        raise invalid(f"ackInbox {shown(inbox)} contains a wildcard; name one subject")


def shown(value: str | bytes) -> str:
    """Return a quoted, shortened form of a client's text for an error message."""
    text = value.decode(errors="replace") if isinstance(value, bytes) else value
    return repr(text if len(text) <= 80 else f"{text[:77]}...")


def is_stream_name(text: str) -> bool:
    """Whether a stream can have this name."""
    return len(text) <= MAX_NAME_LENGTH and _NAME.fullmatch(text) is not None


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
    if not _NAME.fullmatch(name):
        raise invalid(
            f"the stream name {shown(name)} contains characters other than letters, digits and ._:@- ; "
            "write others percent-encoded, such as %2F for a slash"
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
    """Return the number of partitions of a stream on a subject; MetadataError INVALID_ARGUMENT."""
    if requested < 0:
        raise invalid(f"partitions must not be negative, got {requested}")
    if requested > MAX_PARTITIONS:
        raise invalid(f"partitions must be at most {MAX_PARTITIONS}, got {requested}")
    if requested > 1 and (subject == ">" or subject.endswith(".>")):
        raise invalid(
            f"subject {shown(subject)} ends in '>', so nothing can be appended to it for further partitions; "
            "use one partition or another subject"
        )
    return requested or 1


def check_settings(settings: StreamSettings) -> None:
    """Check the settings of a stream; MetadataError INVALID_ARGUMENT."""
    for name, value in settings.given().items():
        setting = FIELDS[name]
        if setting.words and value not in setting.words:
            raise invalid(
                f"{setting.request_field} must be one of {', '.join(setting.words)}, or empty for the "
                f"server's setting; got {shown(value)}"
            )
        if not setting.words and value < 0:
            raise invalid(f"{setting.request_field} must not be negative, got {value}")


def _check_nats_plain(group: str, settings: StreamSettings) -> None:
    if settings.nats_plain and group:
        raise invalid(
            f"natsPlain: another member of the load-balance group {shown(group)} would store each message a "
            "second time; use partitions instead of the group"
        )


def _check_nats_acks(subject: str, settings: StreamSettings) -> None:
    if settings.nats_acks and records_requests(subject):
        raise invalid(
            f"natsAcks: a stream on subject {shown(subject)} would answer the requests to all other "
            "programs; use a subject that begins with a word"
        )


def _check_subject_bytes(subject: bytes, what: str) -> None:
    if not _SUBJECT.fullmatch(subject):
        raise invalid(
            f"{what} {shown(subject)} is not a NATS subject: tokens without blanks or control characters, "
            "separated by single dots"
        )
    if len(subject) > MAX_SUBJECT_BYTES:
        raise invalid(f"{what} {shown(subject)} is longer than {MAX_SUBJECT_BYTES} bytes")
