"""Replica files are deleted only if other servers have complete copies."""

from __future__ import annotations

import uuid

from liftbridge.broker.datadir.replica_files import ReplicaDirectoryManager
from liftbridge.core.metadata.broker_operations import (
    RegisterBrokerOperation,
    UnfenceBrokerOperation,
)
from liftbridge.core.metadata.model import StreamSettings
from liftbridge.core.metadata.operations import CreateStreamOperation
from liftbridge.core.metadata.placement import ReplicaPlacement
from liftbridge.core.metadata.state import ClusterState
from liftbridge.log import SharedLogResources
from liftbridge.log.manifest import Manifest, ManifestEntry, read_manifest

STREAM, UNKNOWN, DELETED = uuid.UUID(int=1), uuid.UUID(int=2), uuid.UUID(int=3)


def cluster(*, replicas: tuple[str, ...] = ("b",)) -> ClusterState:
    """Brokers `a` and `b` are alive, and there is a stream of one partition."""
    state = ClusterState()
    for number, broker in enumerate(("a", "b"), 1):
        state.apply(2 * number, RegisterBrokerOperation(broker, uuid.UUID(int=number), node_id=number))
        state.apply(2 * number + 1, UnfenceBrokerOperation(broker, 2 * number))
    placement = ReplicaPlacement(replicas, replicas[0])
    state.apply(10, CreateStreamOperation("orders", "orders", "", STREAM, 1, StreamSettings(), (placement,)))
    return state


def test_only_deleted_streams_are_cleaned_up(tmp_path, caplog):
    for stream_id in (STREAM, UNKNOWN, DELETED):
        (tmp_path / str(stream_id) / "0").mkdir(parents=True)
        (tmp_path / str(stream_id) / "0" / "log").write_bytes(b"messages")
    files = ReplicaDirectoryManager(tmp_path, "a")
    streams = {str(STREAM): cluster().streams["orders"]}
    assert files.clean_up(streams, {str(DELETED)}) == [(STREAM, 0)]
    assert {each.name for each in tmp_path.iterdir()} == {str(STREAM), str(UNKNOWN)}
    assert f"liftbridge log restore {tmp_path / str(UNKNOWN)} STREAM" in caplog.text


def test_clean_up_skips_a_stream_whose_directory_cannot_be_listed(tmp_path):
    (tmp_path / str(STREAM)).symlink_to(str(STREAM))
    streams = {str(STREAM): cluster().streams["orders"]}
    assert ReplicaDirectoryManager(tmp_path, "a").clean_up(streams, set()) == []


def test_entries_of_deleted_and_unassigned_logs_are_removed(tmp_path):
    """That of an assigned log stays although its directory is gone, because it shows the loss."""
    (tmp_path / "streams" / str(DELETED) / "0").mkdir(parents=True)
    entries = {(each, 0): ManifestEntry(5) for each in (STREAM, UNKNOWN, DELETED)}
    manifest = Manifest(tmp_path / "manifest", entries)
    streams = {str(STREAM): cluster(replicas=("a", "b")).streams["orders"]}
    ReplicaDirectoryManager(tmp_path / "streams", "a", SharedLogResources(manifest)).clean_up(
        streams, {str(DELETED)}
    )
    assert manifest.logs() == [(STREAM, 0)]
    assert (DELETED, 0) not in read_manifest(manifest.path).entries
