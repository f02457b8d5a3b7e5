"""Handles `FetchDefinitions`, which says how the streams were created and edited.

The response comes from the current metadata alone, so it is complete even while partitions have no leader.

Invariant: resetting a setting that is not listed in `own` changes nothing. Otherwise `liftbridge apply` would
find a difference in every run.

Tests: tests/cli/declared/test_cli_apply.py.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace

from liftbridge.broker.config import ServerConfig
from liftbridge.broker.config.partition_settings import partition_settings
from liftbridge.broker.metadata.controller import MetadataController
from liftbridge.broker.stream_info.settings import settings_in_effect
from liftbridge.broker.time_slices import in_slices
from liftbridge.core.metadata.model import (
    OWN_SUBJECTS,
    MirrorSyncState,
    StreamRecord,
    StreamSettings,
)
from liftbridge.proto import cluster_pb2
from liftbridge.protocol.feature_levels import FeatureLevel
from liftbridge.protocol.names import RESERVED_NAMES
from liftbridge.protocol.stream_settings import FIELDS, REPLICATED


async def fetch_definitions(
    config: ServerConfig, controller: MetadataController
) -> cluster_pb2.FetchDefinitionsResponse:
    """Return the definitions of all streams except the internal ones. Raises MetadataError."""
    await controller.refresh()
    defaults = controller.catalog.stored_defaults
    defaults = replace(defaults, durability=defaults.durability or REPLICATED)
    response = cluster_pb2.FetchDefinitionsResponse(
        servers=controller.catalog.planned_broker_count,
        can_edit_queues=controller.state.in_effect(FeatureLevel.QUEUE_SETTINGS),
    )
    async for stream in in_slices(list(controller.state.streams.values())):
        if stream.name not in RESERVED_NAMES:
            response.streams.append(_definition(config, stream, defaults))
            for group, settings in stream.queues:
                response.queues.add(stream=stream.name, group=group, settings=settings.given())
    return response


def _definition(
    config: ServerConfig, stream: StreamRecord, defaults: StreamSettings
) -> cluster_pb2.StreamDefinition:
    mirror = stream.mirror
    chosen: Collection[str] = (
        {*FIELDS, OWN_SUBJECTS} if mirror is None else (mirror.followed or MirrorSyncState()).own
    )
    stored = {name: value for name, value in stream.settings.given().items() if name in chosen}
    return cluster_pb2.StreamDefinition(
        name=stream.name,
        subjects=stream.subjects,
        follows_subjects=OWN_SUBJECTS not in chosen,
        group=stream.group,
        partitions=len(stream.partitions),
        replication_factor=stream.replication_factor,
        in_effect=settings_in_effect(stream, partition_settings(config, stream)),
        stored=cluster_pb2.StreamSettings(
            **{FIELDS[name].name: value for name, value in stored.items()},
            own=[FIELDS[name].name for name, value in stored.items() if value != getattr(defaults, name)],
        ),
        source=mirror.source if mirror else "",
        source_stream=mirror.stream if mirror else "",
    )
