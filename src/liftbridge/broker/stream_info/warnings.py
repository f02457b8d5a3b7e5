"""Warnings about the settings of a stream, for the client that creates or changes it."""

from __future__ import annotations

import logging
from datetime import timedelta

from liftbridge.broker.config.keys import ServerConfig
from liftbridge.broker.config.partition_settings import partition_settings
from liftbridge.broker.partitions.replicas import ReplicaManager
from liftbridge.core.metadata.model import StreamRecord
from liftbridge.log import LogOptions
from liftbridge.util.formatting import duration_text

logger = logging.getLogger("liftbridge")


def warn_about_overlap(replicas: ReplicaManager, stream: StreamRecord) -> list[str]:
    """Log and return warnings if a stream shares subjects with another one, and their settings conflict."""
    warnings = replicas.answering.overlap_warnings(stream)
    for warning in warnings:
        logger.warning("%s", warning)
    return warnings


def warn_about_retention(config: ServerConfig, stream: StreamRecord) -> list[str]:
    """Return a warning if a keyed or compacted stream removes messages that it might be expected to keep."""
    log = partition_settings(config, stream).log
    if stream.settings.is_keyed:
        return _warn_about_inherited_limits(stream, log)
    limits = {
        "age": log.retention_max_age_ns,
        "bytes": log.retention_max_bytes,
        "messages": log.retention_max_messages,
    }
    flags = " ".join(f"--retention-max-{name} 0" for name, limit in limits.items() if limit)
    if not log.compact or not flags:
        return []
    age = timedelta(microseconds=log.retention_max_age_ns // 1000)
    when = f"{duration_text(age)} after it was written" if age else "when the stream reaches its limit"
    return [
        f"stream {stream.name!r} is compacted, but retention still deletes the only value of a key {when}; "
        f"`liftbridge stream edit {stream.name} {flags}` keeps every key"
    ]


def _warn_about_inherited_limits(stream: StreamRecord, log: LogOptions) -> list[str]:
    own = stream.settings
    remedies = {}
    if log.retention_max_bytes and own.retention_max_bytes is None:
        remedies[f"limit of {log.retention_max_bytes:,} bytes"] = "--retention-max-bytes 0"
    if log.retention_max_messages and own.retention_max_messages is None:
        remedies[f"limit of {log.retention_max_messages:,} messages"] = "--retention-max-messages 0"
    if log.compact and own.compact_enabled is None:
        remedies["compaction"] = "--no-compact-enabled"
    if not remedies:
        return []
    return [
        f"keyed stream {stream.name!r} inherits the server's {' and '.join(remedies)}, so its keys will lose "
        f"their oldest messages; `liftbridge stream edit {stream.name} {' '.join(remedies.values())}` keeps "
        "them"
    ]
