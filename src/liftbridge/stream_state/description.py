"""The description of a stream, from which it is recreated elsewhere with the same subjects and settings.

A stream inherits any setting that it does not set explicitly from its server, and another server may have
different defaults. A copy therefore sets explicitly each setting that would otherwise change.

The dead letters of a stream's queues are in a separate stream, which is copied along with it.

Invariant: the copy of an encrypted stream is encrypted, unless an override says otherwise.

Tests: tests/cli/transfer/test_cli_backup_state.py.
"""

from __future__ import annotations

import uuid
from collections.abc import Callable
from dataclasses import replace

from liftbridge.core.metadata.model import (
    StreamRecord,
    StreamSettings,
    encode_queues,
    request_of_settings,
    settings_of_request,
    subjects_of_request,
)
from liftbridge.core.metadata.validation import dead_letter_namespace, dead_letter_subject
from liftbridge.proto import api_pb2, backup_pb2
from liftbridge.protocol.stream_settings import FORMER_MAX_AGE
from liftbridge.util.quantities import MILLISECOND

# Unless they are set explicitly, these settings are derived from the retention settings.
_DERIVED = frozenset({"cleaner_interval_ms", "segment_max_bytes", "segment_max_age_ms"})
_RETENTION = frozenset({"retention_max_bytes", "retention_max_messages", "retention_max_age_ms"})
# If a restore or copy overrides these settings of a stream, they also apply to its dead-letter stream.
_INHERITED = _RETENTION | {"encryption", "compression", "sync_policy", "min_isr", "durability"}

InEffect = Callable[[StreamSettings], StreamSettings]
"""A function that maps a stream's explicit settings to its effective settings in the target cluster."""


def describe(stream: StreamRecord, in_effect: StreamSettings) -> backup_pb2.Stream:
    """Return the description of a stream. A mirror is described as if it had been promoted."""
    definition = request_of_settings(stream.settings)
    definition.name = stream.name
    definition.subject = stream.subject
    definition.group = stream.group
    definition.moreSubjects.extend(stream.more_subjects)
    definition.partitions = len(stream.partitions)
    definition.replicationFactor = stream.replication_factor
    in_effect = replace(in_effect, min_isr=stream.guarantees.min_isr)  # a copy has a majority of its own
    description = backup_pb2.Stream(
        name=stream.name,
        definition=definition.SerializeToString(deterministic=True),
        in_effect=request_of_settings(in_effect).SerializeToString(deterministic=True),
        created=stream.creation_ns,
        has_all_state=True,
        limits_are_chosen=True,
        queues=encode_queues(stream.queues),
    )
    if stream.mirror is None:
        description.readonly.extend(each.id for each in stream.partitions if each.readonly)
    elif stream.mirror.followed is not None:
        description.state_time = stream.mirror.followed.state_ns
    return description


def definition_of(description: backup_pb2.Stream) -> api_pb2.CreateStreamRequest:
    """Return the request that created the stream, with later edits. Raises DecodeError."""
    return api_pb2.CreateStreamRequest.FromString(description.definition)


def subjects_of(description: backup_pb2.Stream) -> tuple[str, ...]:
    return subjects_of_request(definition_of(description))


def settings_in_effect(description: backup_pb2.Stream) -> StreamSettings:
    """Return the effective settings of the exported stream. All are None in the oldest backups."""
    return settings_of_request(api_pb2.CreateStreamRequest.FromString(description.in_effect))


def is_encrypted(description: backup_pb2.Stream) -> bool:
    return bool(settings_in_effect(description).encryption or definition_of(description).encryption.value)


def drop_former_age_limit(description: backup_pb2.Stream) -> None:
    """Remove the age limit that a stream had only as the default of releases up to 0.9.0.

    Nobody has asked for that limit, and it would delete the messages of an older backup after its restore.
    """
    in_effect = api_pb2.CreateStreamRequest.FromString(description.in_effect)
    is_chosen = description.limits_are_chosen or definition_of(description).HasField("retentionMaxAge")
    if not is_chosen and in_effect.retentionMaxAge.value == FORMER_MAX_AGE // MILLISECOND:
        in_effect.retentionMaxAge.value = 0
        description.in_effect = in_effect.SerializeToString(deterministic=True)


def carried_settings(
    description: backup_pb2.Stream, overrides: StreamSettings, in_target: InEffect | None
) -> StreamSettings:
    """Return the settings to set explicitly on a copy of a stream, so that it behaves like the original.

    `overrides` take precedence. `in_target` is None if the target cluster's defaults are unknown.
    """
    settings = settings_of_request(definition_of(description))
    target_settings = settings_in_effect(description).given()
    # Copy `encryption` only if it is on, so that a target that encrypts by default also encrypts this copy.
    if target_settings.pop("encryption", False):
        settings = replace(settings, encryption=True)
    # The definition has the durability if the stream has chosen one. Otherwise the target's default applies.
    target_settings.pop("durability", None)
    primary = {name: value for name, value in target_settings.items() if name not in _DERIVED}
    if in_target is None:
        return replace(settings, **primary | settings.given() | overrides.given())
    rounds = [primary] if _RETENTION & overrides.given().keys() else [primary, target_settings]
    for candidates in rounds:
        there = in_target(settings)
        differing = {name: value for name, value in candidates.items() if getattr(there, name) != value}
        settings = replace(settings, **differing | settings.given())
    return replace(settings, **overrides.given())


def with_settings(
    definition: api_pb2.CreateStreamRequest, settings: StreamSettings
) -> api_pb2.CreateStreamRequest:
    """Return a copy of a stream definition with its settings replaced."""
    request = request_of_settings(settings)
    for name in ("name", "subject", "group", "partitions", "replicationFactor"):
        setattr(request, name, getattr(definition, name))
    request.moreSubjects.extend(definition.moreSubjects)
    return request


# -- dead letters ----------------------------------------------------------------------------------------


def has_server_subject(name: str, subject: str) -> bool:
    """Return whether this is a dead-letter stream that the servers created, rather than a user."""
    return dead_letter_namespace(name, subject) is not None


def moved_subject(description: backup_pb2.Stream, name: str, namespace: str) -> str | None:
    """Return the subject, in the target's namespace, for the copy of a server-created dead-letter stream.

    Returns None for any other stream. The subject ends with a UUID, which a restore uses to recognize the
    stream, so a copy with the same name keeps that UUID.
    """
    subject = subjects_of(description)[0]
    if not has_server_subject(description.name, subject):
        return None
    origin = uuid.UUID(subject.rpartition(".")[2])
    return dead_letter_subject(namespace, origin if name == description.name else uuid.uuid5(origin, name))


def inherited(overrides: StreamSettings) -> StreamSettings:
    """Return those overrides for a stream that also apply to its dead-letter stream."""
    return StreamSettings(**{name: value for name, value in overrides.given().items() if name in _INHERITED})
