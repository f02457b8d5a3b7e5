"""The settings of a partition: the server's defaults, overridden by the settings of the stream."""

from __future__ import annotations

import uuid
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from functools import lru_cache

from liftbridge.broker.config.keys import ServerConfig, StreamsConfig
from liftbridge.core.metadata.model import DurabilitySettings, StreamRecord, StreamSettings
from liftbridge.core.metadata.validation import CURSORS_STREAM, RESERVED_NAMES, records_requests
from liftbridge.log import LogOptions
from liftbridge.log.options import MAX_SEGMENT_BYTES
from liftbridge.protocol.stream_settings import CONFIGURABLE, FIELDS, FORMER_MAX_AGE, REPLICATED
from liftbridge.util.quantities import INT64_MAX, MILLISECOND, SECOND

# Most streams have the same settings as many others, and a section takes more than a kilobyte.
_shared_section = lru_cache(maxsize=256)(StreamsConfig)


@dataclass(frozen=True)
class PartitionSettings:
    """The effective settings of a partition. Times are nanoseconds.

    Attributes:
        streams: the server's section `streams`, in which each stream setting has its effective value.
        sync_policy, sync_interval, sync_bytes: those of `streams`, which Cython reads for each role.
        excluded_subjects: messages whose subject has this prefix are not recorded. Empty for none.
    """

    streams: StreamsConfig
    log: LogOptions
    sync_policy: str
    sync_interval: int
    sync_bytes: int
    batch_max_messages: int
    batch_max_time: int
    max_message_bytes: int
    excluded_subjects: str
    namespace: str
    own: Collection[str]  # the names of the settings that the stream overrides


def partition_settings(config: ServerConfig, stream: StreamRecord) -> PartitionSettings:
    """Apply the overrides of a stream to the settings of the server."""
    streams = _with_overrides(config, stream)
    wildcard_first = any(subject[:1] in ("*", ">") for subject in stream.subjects)
    return PartitionSettings(
        streams=streams,
        log=_log_options(streams, stream),
        sync_policy=streams.sync_policy,
        sync_interval=streams.sync_interval,
        sync_bytes=streams.sync_bytes,
        batch_max_messages=config.batch.max_messages,
        batch_max_time=config.batch.max_time,
        max_message_bytes=config.clustering.replication_max_bytes,
        # A subject with a leading wildcard also matches the servers' internal messages, so exclude them.
        excluded_subjects=f"{config.clustering.namespace}." if wildcard_first else "",
        namespace=config.clustering.namespace,
        own=_own(config.streams, stream.settings),
    )


def _with_overrides(config: ServerConfig, stream: StreamRecord) -> StreamsConfig:
    """Return the server's section `streams` with the effective settings of a stream.

    A setting has the stream's value if there is one, and otherwise the server's. Only the exceptions to this
    rule are named here.
    """
    own = stream.settings
    server = config.streams
    values = dict(vars(server))
    if stream.name in RESERVED_NAMES:
        # `__activity` grows by itself, so it has an age limit by default.
        age = FORMER_MAX_AGE if server.retention_max_age is None else server.retention_max_age
        values.update(retention_max_age=age, concurrency_control=False, auto_pause_time=0)
    if own.is_keyed:
        values.update(retention_max_age=0)
    for setting in CONFIGURABLE:
        if (value := getattr(own, setting.field)) is not None:
            values[setting.config_field] = _nanoseconds(value) if setting.kind == "duration" else value
    values.update(
        retention_max_age=values["retention_max_age"] or 0,
        cleaner_interval=_cleaner_interval(server, own),
        segment_max_bytes=min(values["segment_max_bytes"] or 1 << 30, MAX_SEGMENT_BYTES),
        segment_max_age=_segment_max_age(values["segment_max_age"], own),
        compact_max_goroutines=own.compact_max_goroutines or server.compact_max_goroutines,
        nats_acks=has_nats_acks(config, stream),
        # These two do not follow the server, because a stream stores their defaults (`stored_defaults`).
        dedup_window=_nanoseconds(own.dedup_window_ms or 0),
        durability=own.durability or REPLICATED,
    )
    if stream.name == CURSORS_STREAM:
        # This is the only internal stream that may be paused. A message without a value deletes its cursor.
        values.update(auto_pause_time=config.cursors.stream_auto_pause_time, compact_tombstones=True)
    return _shared_section(**values)


def _nanoseconds(milliseconds: int) -> int:
    """Convert a duration of the API. The extensions have 64 bits for it, which is enough for 292 years."""
    return min(milliseconds * MILLISECOND, INT64_MAX)


def has_nats_acks(config: ServerConfig, stream: StreamRecord) -> bool:
    """Whether a stream acks plain NATS messages that have a reply subject."""
    own = stream.settings.nats_acks
    return (
        (config.streams.nats_acks if own is None else own)
        and stream.name not in RESERVED_NAMES
        and not any(map(records_requests, stream.subjects))
    )


def stored_defaults(server: StreamsConfig) -> StreamSettings:
    """Return the defaults that are copied into a stream when it is created or a setting is reset.

    Streams created by earlier versions lack these settings and must keep their behavior, so a missing setting
    means "off" rather than "use the server's default". New streams therefore store the default explicitly.
    For `nats_plain` and `nats_copies`, which are stored only by a reset, see `plain_subjects.py`.
    """
    window = server.dedup_window // MILLISECOND
    return StreamSettings(
        dedup_window_ms=window,
        nats_plain=False,
        nats_copies=True,
        nats_zero_suffix=True,
        durability=server.durability,
        retention_max_age_ms=0 if server.retention_max_age is None else None,  # only during an upgrade
    )


def _own(server: StreamsConfig, own: StreamSettings) -> Collection[str]:
    """Return the names of the settings that a user chose for a stream, as opposed to copied defaults."""
    defaults = stored_defaults(server)
    return tuple(
        name
        for name, value in own.given().items()
        if name == "retention_max_age_ms" or value != getattr(defaults, name)
    )


def in_effect(stream: StreamRecord, settings: PartitionSettings) -> StreamSettings:
    """Express the effective settings of a partition as complete `StreamSettings`."""
    inherited = {}
    for name, setting in FIELDS.items():
        value = getattr(settings.streams, setting.config_field) if setting.description else setting.default
        inherited[name] = value // MILLISECOND if setting.kind == "duration" else value
    # `settings.streams` has the overrides of all settings with a configuration key already.
    own = {name: value for name, value in stream.settings.given().items() if not FIELDS[name].description}
    values = inherited | own
    values["min_isr"] = stream.guarantees.min_isr_of(stream.fewest_replicas if stream.partitions else 1)
    values["keyed"] = stream.settings.is_keyed
    return StreamSettings(**values)


def complete_settings(
    config: ServerConfig, own: StreamSettings, guarantees: DurabilitySettings, subjects: Sequence[str]
) -> StreamSettings:
    """Return the effective settings that a new stream with the overrides `own` would have."""
    stream = StreamRecord(
        "",
        subjects[0],
        "",
        uuid.UUID(int=0),
        0,
        own,
        (),
        guarantees=guarantees,
        more_subjects=tuple(subjects[1:]),
    )
    return in_effect(stream, partition_settings(config, stream))


def _cleaner_interval(server: StreamsConfig, own: StreamSettings) -> int:
    """Return the interval between retention checks of a stream.

    If the stream overrides the retention time but not the interval, the interval is capped at half the
    retention time, though never below one second.
    """
    if own.cleaner_interval_ms:
        return _nanoseconds(own.cleaner_interval_ms)
    interval = server.cleaner_interval or 300 * SECOND
    if own.retention_max_age_ms:
        return min(interval, max(own.retention_max_age_ms * MILLISECOND // 2, SECOND))
    return interval


def _segment_max_age(age: int, own: StreamSettings) -> int:
    """Return the age at which a segment is rolled, given the age that the stream or the server has set.

    Retention removes whole segments, so a segment must not span more than the stream's retention time.
    """
    if own.segment_max_age_ms is None and own.retention_max_age_ms:
        retention = _nanoseconds(own.retention_max_age_ms)
        return min(age or retention, retention)
    return age


def _log_options(streams: StreamsConfig, stream: StreamRecord) -> LogOptions:
    return LogOptions(
        segment_max_bytes=streams.segment_max_bytes,
        segment_max_age_ns=streams.segment_max_age,
        retention_max_bytes=streams.retention_max_bytes,
        retention_max_messages=streams.retention_max_messages,
        retention_max_age_ns=streams.retention_max_age or 0,
        preallocate_bytes=streams.segment_preallocate_bytes,
        compact=streams.compact_enabled,
        compact_min_dirty_ratio=streams.compact_min_dirty_percent / 100,
        compact_min_lag_ns=streams.compact_min_lag,
        compact_max_lag_ns=streams.compact_max_lag,
        tombstones=streams.compact_tombstones,
        tombstone_retention_ns=streams.compact_tombstone_retention,
        compact_memory_bytes=streams.compact_memory_bytes,
        compression=streams.compression,
        encryption=streams.encryption,
        keyed=stream.settings.is_keyed,
        dedup_window_ns=streams.dedup_window,
        dedup_max_bytes=streams.dedup_max_bytes,
    )
