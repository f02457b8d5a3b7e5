"""The settings of a partition: the server's defaults, overridden by the settings of the stream."""

from __future__ import annotations

import uuid
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace

from liftbridge.broker.config.keys import ServerConfig, StreamsConfig
from liftbridge.core.metadata.model import DurabilitySettings, StreamRecord, StreamSettings
from liftbridge.core.metadata.validation import CURSORS_STREAM, RESERVED_NAMES, records_requests
from liftbridge.log import LogOptions
from liftbridge.log.options import MAX_SEGMENT_BYTES
from liftbridge.protocol.stream_settings import FORMER_MAX_AGE, REPLICATED
from liftbridge.util.quantities import INT64_MAX, MILLISECOND, SECOND


@dataclass(frozen=True)
class PartitionSettings:
    """The effective settings of a partition. Times are nanoseconds.

    Attributes:
        sync_policy: always, interval or never.
        compact_partitions: how many partitions of the stream may be compacted at the same time.
        auto_pause_time: the idle time after which the partition is paused. 0 turns this off.
        auto_pause_disable_if_subscribers: a partition with subscribers is not paused.
        excluded_subjects: messages whose subject has this prefix are not recorded. Empty for none.
    """

    log: LogOptions
    sync_policy: str
    sync_interval: int
    sync_bytes: int
    batch_max_messages: int
    batch_max_time: int
    cleaner_interval: int
    compact_partitions: int
    max_message_bytes: int
    check_offsets: bool
    nats_acks: bool
    auto_pause_time: int
    auto_pause_disable_if_subscribers: bool
    excluded_subjects: str
    namespace: str
    own: Collection[str]  # the names of the settings that the stream overrides


def partition_settings(config: ServerConfig, stream: StreamRecord) -> PartitionSettings:
    """Apply the overrides of a stream to the settings of the server."""
    own = stream.settings
    server = config.streams
    reserved = stream.name in RESERVED_NAMES
    check_offsets = own.optimistic_concurrency_control
    if check_offsets is None:
        check_offsets = server.concurrency_control and not reserved
    wildcard_first = any(subject[:1] in ("*", ">") for subject in stream.subjects)
    return PartitionSettings(
        log=_log_options(server, stream),
        sync_policy=own.sync_policy or server.sync_policy,
        sync_interval=server.sync_interval,
        sync_bytes=server.sync_bytes,
        batch_max_messages=config.batch.max_messages,
        batch_max_time=config.batch.max_time,
        cleaner_interval=_cleaner_interval(server, own),
        max_message_bytes=config.clustering.replication_max_bytes,
        check_offsets=check_offsets,
        nats_acks=has_nats_acks(config, stream),
        compact_partitions=own.compact_max_goroutines or server.compact_max_goroutines,
        auto_pause_time=_auto_pause_time(config, stream),
        auto_pause_disable_if_subscribers=(
            server.auto_pause_disable_if_subscribers
            if own.auto_pause_disable_if_subscribers is None
            else own.auto_pause_disable_if_subscribers
        ),
        # A subject with a leading wildcard also matches the servers' internal messages, so exclude them.
        excluded_subjects=f"{config.clustering.namespace}." if wildcard_first else "",
        namespace=config.clustering.namespace,
        own=_own(server, own),
    )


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
    defaults = replace(stored_defaults(server), retention_max_age_ms=None)
    return tuple(name for name, value in own.given().items() if value != getattr(defaults, name))


def in_effect(stream: StreamRecord, settings: PartitionSettings) -> StreamSettings:
    """Express the effective settings of a partition as complete `StreamSettings`."""
    log = settings.log
    return StreamSettings(
        retention_max_bytes=log.retention_max_bytes,
        retention_max_messages=log.retention_max_messages,
        retention_max_age_ms=log.retention_max_age_ns // MILLISECOND,
        cleaner_interval_ms=settings.cleaner_interval // MILLISECOND,
        segment_max_bytes=log.segment_max_bytes,
        segment_max_age_ms=log.segment_max_age_ns // MILLISECOND,
        compact_max_goroutines=settings.compact_partitions,
        compact_enabled=log.compact,
        compact_tombstones=log.tombstones,
        auto_pause_time_ms=settings.auto_pause_time // MILLISECOND,
        auto_pause_disable_if_subscribers=settings.auto_pause_disable_if_subscribers,
        min_isr=stream.guarantees.min_isr_of(stream.fewest_replicas if stream.partitions else 1),
        optimistic_concurrency_control=settings.check_offsets,
        encryption=log.encryption,
        dedup_window_ms=log.dedup_window_ns // MILLISECOND,
        nats_acks=settings.nats_acks,
        nats_plain=bool(stream.settings.nats_plain),
        nats_copies=stream.settings.nats_copies is not False,
        nats_zero_suffix=bool(stream.settings.nats_zero_suffix),
        keyed=stream.settings.is_keyed,
        key_from_subject=stream.settings.key_from_subject or 0,
        compression=log.compression,
        sync_policy=settings.sync_policy,
        durability=stream.settings.durability or REPLICATED,
    )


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


def _auto_pause_time(config: ServerConfig, stream: StreamRecord) -> int:
    if stream.name == CURSORS_STREAM:
        return config.cursors.stream_auto_pause_time
    # The cursors stream is the only internal stream that may be paused.
    of_server = 0 if stream.name in RESERVED_NAMES else config.streams.auto_pause_time
    return _time(stream.settings.auto_pause_time_ms, of_server)


def _has_tombstones(server: StreamsConfig, stream: StreamRecord) -> bool:
    """Whether a message without a value deletes its key. Cursors are deleted that way."""
    own = stream.settings.compact_tombstones
    return stream.name == CURSORS_STREAM or (server.compact_tombstones if own is None else own)


def _cleaner_interval(server: StreamsConfig, own: StreamSettings) -> int:
    """Return the interval between retention checks of a stream.

    If the stream overrides the retention time but not the interval, the interval is capped at half the
    retention time, though never below one second.
    """
    if own.cleaner_interval_ms:
        return own.cleaner_interval_ms * MILLISECOND
    interval = server.cleaner_interval or 300 * SECOND
    if own.retention_max_age_ms:
        return min(interval, max(own.retention_max_age_ms * MILLISECOND // 2, SECOND))
    return interval


def _segment_max_age(server: StreamsConfig, own: StreamSettings) -> int:
    """Return the age at which a segment is rolled.

    Retention removes whole segments, so a segment must not span more than the stream's retention time.
    """
    if own.segment_max_age_ms is None and own.retention_max_age_ms:
        retention = own.retention_max_age_ms * MILLISECOND
        return min(server.segment_max_age or retention, retention)
    return _time(own.segment_max_age_ms, server.segment_max_age)


def _max_age(server: StreamsConfig, stream: StreamRecord) -> int:
    """Return the age limit of a stream. `__activity` grows by itself, so it has one by default."""
    default = server.retention_max_age
    if default is None:
        default = FORMER_MAX_AGE if stream.name in RESERVED_NAMES else 0
    return _time(stream.settings.retention_max_age_ms, 0 if stream.settings.is_keyed else default)


def _log_options(server: StreamsConfig, stream: StreamRecord) -> LogOptions:
    own = stream.settings
    return LogOptions(
        segment_max_bytes=min(
            _size(own.segment_max_bytes, server.segment_max_bytes) or 1 << 30, MAX_SEGMENT_BYTES
        ),
        segment_max_age_ns=_segment_max_age(server, own),
        retention_max_bytes=_size(own.retention_max_bytes, server.retention_max_bytes),
        retention_max_messages=_size(own.retention_max_messages, server.retention_max_messages),
        retention_max_age_ns=_max_age(server, stream),
        preallocate_bytes=server.segment_preallocate_bytes,
        compact=server.compact_enabled if own.compact_enabled is None else own.compact_enabled,
        compact_min_dirty_ratio=server.compact_min_dirty_percent / 100,
        compact_min_lag_ns=server.compact_min_lag,
        compact_max_lag_ns=server.compact_max_lag,
        tombstones=_has_tombstones(server, stream),
        tombstone_retention_ns=server.compact_tombstone_retention,
        compact_memory_bytes=server.compact_memory_bytes,
        compression=own.compression or server.compression,
        encryption=server.encryption if own.encryption is None else own.encryption,
        keyed=own.is_keyed,
        # No fallback to the server's default: new streams store it at creation, and streams created by
        # earlier versions have no deduplication.
        dedup_window_ns=min((own.dedup_window_ms or 0) * MILLISECOND, INT64_MAX),
        dedup_max_bytes=server.dedup_max_bytes,
    )


def _time(own_ms: int | None, server_ns: int) -> int:
    return server_ns if own_ms is None else own_ms * MILLISECOND


def _size(own: int | None, server: int) -> int:
    return server if own is None else own
