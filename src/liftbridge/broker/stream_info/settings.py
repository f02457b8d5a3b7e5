"""Converts stream settings between the cluster metadata and the protobuf messages of the `Cluster` API.

The protobuf fields are named like the arguments of the Python client's `create_stream`. Durations are in
milliseconds on both sides.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from liftbridge.broker.config.partition_settings import PartitionSettings, in_effect
from liftbridge.core.metadata.model import StreamRecord, StreamSettings
from liftbridge.proto import cluster_pb2
from liftbridge.protocol.stream_settings import FIELDS, SETTINGS


def settings_in_effect(stream: StreamRecord, settings: PartitionSettings) -> cluster_pb2.StreamSettings:
    """Return the effective settings of a stream, given this server's settings for its partitions."""
    values = in_effect(stream, settings).given()
    return cluster_pb2.StreamSettings(
        **{FIELDS[name].name: value for name, value in values.items()},
        own=[FIELDS[name].name for name in settings.own],
    )


def requested_settings(message: cluster_pb2.StreamSettings) -> StreamSettings:
    """Return the settings in a request. As in CreateStream, -1 means no limit."""
    values: dict[str, Any] = {}
    for name, setting in SETTINGS.items():
        if message.HasField(name):
            value = getattr(message, name)
            values[setting.field] = 0 if value == -1 and setting.unlimited else value
    return StreamSettings(**values)


def requested_resets(names: Iterable[str]) -> tuple[str, ...]:
    """Map the names of settings to metadata fields. Unknown names are kept, to be refused later."""
    return tuple(sorted({SETTINGS[name].field if name in SETTINGS else name for name in names}))
