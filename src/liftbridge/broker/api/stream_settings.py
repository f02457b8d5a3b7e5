"""Converts the settings of a stream between the metadata and the service for operators.

The service has the names of `create_stream` in the Python client. Times are milliseconds in both.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from liftbridge.broker.config.partition_settings import PartitionSettings, in_effect
from liftbridge.core.metadata.model import Stream, StreamSettings
from liftbridge.proto import cluster_pb2
from liftbridge.protocol.stream_settings import FIELDS, SETTINGS


def settings_in_effect(stream: Stream, settings: PartitionSettings) -> cluster_pb2.StreamSettings:
    """Return what applies to a stream on a server with these settings of its partitions."""
    found = in_effect(stream, settings).given()
    return cluster_pb2.StreamSettings(
        **{FIELDS[name].name: value for name, value in found.items()},
        own=[FIELDS[name].name for name in settings.own],
    )


def requested_settings(message: cluster_pb2.StreamSettings) -> StreamSettings:
    """Return the settings that a request has. As when a stream is created, -1 is no limit."""
    found: dict[str, Any] = {}
    for name, setting in SETTINGS.items():
        if message.HasField(name):
            value = getattr(message, name)
            found[setting.field] = 0 if value == -1 and setting.unlimited else value
    return StreamSettings(**found)


def requested_resets(names: Iterable[str]) -> tuple[str, ...]:
    """Return the names in the metadata of settings to reset. A name that is none stays, to be refused."""
    return tuple(sorted({SETTINGS[name].field if name in SETTINGS else name for name in names}))
