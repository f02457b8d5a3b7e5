"""Creates the metadata of the new cluster: the streams of the original, with their replicas and settings.

The new cluster has one server, which has all partitions. It has the id of the original server whose
directory came first. The other servers that had replicas are registered as stopped, and keep their
assignments. When they are started with their old ids and empty data directories, they join
and copy their replicas.

The generated operations get Raft indices after the original's last one, so that epochs of consumer groups and
ids of activity events keep increasing.

Invariant: UUIDs and epochs are derived from the cluster UUID and the original metadata, so a resumed import
finds the files that it wrote before.
"""

from __future__ import annotations

import time
import uuid
from collections.abc import Container, Iterable, Iterator
from dataclasses import replace
from typing import Any, NamedTuple

from liftbridge.broker.config import ServerConfig
from liftbridge.broker.datadir.identity import DataDirectoryError, check_server_id
from liftbridge.broker.offline.imported import INTERNAL_STREAM_SETTINGS
from liftbridge.core.metadata.broker_operations import RegisterBrokerOperation, ShutdownKind
from liftbridge.core.metadata.model import DurabilitySettings, StreamSettings
from liftbridge.core.metadata.operations import (
    CreateStreamOperation,
    FinishUpgradeOperation,
    Operation,
    PauseStreamOperation,
    SetStreamReadonlyOperation,
)
from liftbridge.core.metadata.placement import ReplicaPlacement
from liftbridge.core.metadata.state import ClusterState
from liftbridge.importing.errors import DataImportError
from liftbridge.importing.streams import GoServerStreamCatalog
from liftbridge.proto import original_pb2 as original
from liftbridge.protocol.feature_levels import FeatureLevel
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.stream_settings import FORMER_MAX_AGE
from liftbridge.util.quantities import MILLISECOND

_FLAGS = frozenset(
    {"compact_enabled", "auto_pause_disable_if_subscribers", "optimistic_concurrency_control", "encryption"}
)


class OldAndNewServerIds(NamedTuple):
    """The ids of the server that receives the data: its new id, and its id in the original cluster."""

    id: str
    before: str


def new_state(
    streams: GoServerStreamCatalog,
    last_index: int,
    own: OldAndNewServerIds,
    cluster_id: uuid.UUID,
    config: ServerConfig,
    limited: Container[str],
) -> ClusterState:
    """Build the metadata state of the new cluster, in which `own` leads all partitions.

    `last_index` is the Raft index of the original's last operation. The streams in `limited` keep the
    original's default age limit. Raises DataImportError.
    """
    state = ClusterState()
    operations = enumerate(_operations(streams, own, cluster_id, config, limited), last_index + 1)
    try:
        for index, operation in operations:
            state.apply(index, operation)
    except MetadataError as error:
        raise DataImportError(f"the metadata cannot be imported: {error.text}") from error
    return state


def _operations(
    streams: GoServerStreamCatalog,
    own: OldAndNewServerIds,
    cluster_id: uuid.UUID,
    config: ServerConfig,
    limited: Container[str],
) -> Iterator[Operation]:
    replicas = {
        each for stream in streams.by_name.values() for part in stream.partitions for each in part.replicas
    }
    for node_id, other in enumerate(sorted(_others(replicas, own)), 1):
        incarnation = uuid.uuid5(cluster_id, f"server {other}")
        yield RegisterBrokerOperation(
            other, incarnation, feature_level=FeatureLevel.CURRENT, ended=ShutdownKind.LOST, node_id=node_id
        )
    yield FinishUpgradeOperation(FeatureLevel.CURRENT)
    now = time.time_ns()
    for stream in streams.by_name.values():
        settings = INTERNAL_STREAM_SETTINGS.get(stream.name) or _settings(stream.settings)
        if stream.name in limited:
            settings = replace(settings, retention_max_age_ms=FORMER_MAX_AGE // MILLISECOND)
        stream_id = uuid.uuid5(cluster_id, f"stream {stream.name}")
        yield CreateStreamOperation(
            name=stream.name,
            subject=stream.subject,
            group=stream.partitions[0].group,
            stream_id=stream_id,
            creation_ns=stream.creation_ns,
            settings=settings,
            partitions=tuple(_placement(partition, own) for partition in stream.partitions),
            guarantees=DurabilitySettings(
                min_isr=settings.min_isr or config.clustering.min_insync_replicas,
                synced=config.streams.sync_policy == "always",
            ),
        )
        paused = tuple(partition.id for partition in stream.partitions if partition.paused)
        if paused:
            yield PauseStreamOperation(stream.name, stream_id, paused, stream.name in streams.resume_all, now)
        readonly = tuple(partition.id for partition in stream.partitions if partition.readonly)
        if readonly:
            yield SetStreamReadonlyOperation(stream.name, stream_id, readonly, True, now)


def _placement(partition: original.OriginalPartition, own: OldAndNewServerIds) -> ReplicaPlacement:
    """Return a placement with the original number of replicas, and with the new server first."""
    others = _others(partition.replicas, own)
    return ReplicaPlacement((own.id, *others[: max(len(partition.replicas), 1) - 1]), own.id)


def _others(replicas: Iterable[str], own: OldAndNewServerIds) -> list[str]:
    """Return the replicas' server ids, except this server's own and those that are not valid ids here."""
    return [each for each in replicas if each not in (own.id, own.before) and is_usable(each)]


def is_usable(server_id: str) -> bool:
    """Return whether a server id is valid here. The original also allows dots and spaces in ids."""
    try:
        check_server_id(server_id)
    except DataDirectoryError:
        return False
    return True


def _settings(settings: original.OriginalSettings) -> StreamSettings:
    """Convert the settings that a stream had set explicitly. Negative values (no limit) become 0."""
    values: dict[str, Any] = {
        field.name: bool(number.value) if field.name in _FLAGS else max(0, number.value)
        for field, number in settings.ListFields()
    }
    return StreamSettings(**values)
