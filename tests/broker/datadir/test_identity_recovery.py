"""A server recovers a lost or damaged identity file from its metadata."""

from __future__ import annotations

import uuid

import pytest
from journals import CLUSTER, append, entry, snapshot_of

from liftbridge.broker.datadir.identity import METADATA_DIRECTORY, DataDirectory, DataDirectoryError
from liftbridge.broker.metadata.journal import MetadataJournal
from liftbridge.core.metadata.broker_operations import RegisterBrokerOperation
from liftbridge.core.metadata.state import ClusterState

NODE, OTHER = 77, 78

LOSSES = {
    "missing": lambda file: file.unlink(),
    "empty": lambda file: file.write_bytes(b""),
    "damaged": lambda file: file.write_bytes(file.read_bytes()[:-1] + b"?"),
}


def registered(broker: str, node: int, run: int) -> RegisterBrokerOperation:
    return RegisterBrokerOperation(broker, uuid.UUID(int=run), node_id=node)


def directory(path, *operations: RegisterBrokerOperation, snapshot_after: int = 0) -> None:
    """A data directory whose metadata has these registrations."""
    data = DataDirectory.open(path, "one")
    journal = MetadataJournal.create(path / METADATA_DIRECTORY, CLUSTER, NODE)
    state = ClusterState()
    for index, operation in enumerate(operations, 1):
        append(journal, index, operation.encode())
        state.apply(index, operation)
        if index == snapshot_after:
            journal.write_snapshot(snapshot_of(index, state.snapshot()))
    journal.close()
    data.join_cluster(CLUSTER)
    data.close()


def on_reopened(path, configured: str | None = None) -> tuple[str, uuid.UUID | None]:
    data = DataDirectory.open(path, configured)
    data.close()
    return data.server_id, data.cluster_id


@pytest.mark.parametrize("loss", LOSSES)
@pytest.mark.parametrize("snapshot_after", [0, 2, 3])
@pytest.mark.parametrize("configured", [None, "another"])
def test_lost_identity_is_recovered_from_metadata(tmp_path, caplog, loss, snapshot_after, configured):
    directory(
        tmp_path,
        registered("two", OTHER, 1),
        registered("one", NODE, 2),
        registered("two", OTHER, 3),
        snapshot_after=snapshot_after,
    )
    LOSSES[loss](tmp_path / "liftbridge")
    assert on_reopened(tmp_path, configured) == ("one", CLUSTER)
    assert "this server is 'one', according to other files in the directory" in caplog.text
    caplog.clear()
    assert on_reopened(tmp_path) == ("one", CLUSTER)
    assert not caplog.text, "the file is there again"


def test_last_of_several_ids_counts(tmp_path):
    """Earlier versions continued under a new id when the file was lost."""
    for snapshot_after in (0, 2):
        path = tmp_path / str(snapshot_after)
        directory(path, registered("z", NODE, 1), registered("a", NODE, 2), snapshot_after=snapshot_after)
        (path / "liftbridge").unlink()
        assert on_reopened(path) == ("a", CLUSTER)


def test_unregistered_server_has_the_configured_id(tmp_path):
    directory(tmp_path, registered("two", OTHER, 1))
    (tmp_path / "liftbridge").write_bytes(b"")
    assert on_reopened(tmp_path, "three") == ("three", CLUSTER)


def test_operations_of_later_versions_are_skipped(tmp_path):
    directory(tmp_path, registered("one", NODE, 1))
    journal, _ = MetadataJournal.open(tmp_path / METADATA_DIRECTORY)
    journal.save(None, [entry(2, b"\xff of a later version")])
    journal.close()
    (tmp_path / "liftbridge").unlink()
    assert on_reopened(tmp_path) == ("one", CLUSTER)


@pytest.mark.parametrize("loss", LOSSES)
def test_damaged_metadata_does_not_create_a_new_identity(tmp_path, loss):
    directory(tmp_path, registered("one", NODE, 1))
    (journal,) = (tmp_path / METADATA_DIRECTORY).iterdir()
    journal.write_bytes(b"x" * 1000)
    LOSSES[loss](tmp_path / "liftbridge")
    before = {path: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()}
    for configured in (None, "one"):
        with pytest.raises(DataDirectoryError, match="cannot be recovered from its metadata") as caught:
            on_reopened(tmp_path, configured)
        assert str(journal) in str(caught.value)
    after = {path: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()}
    assert {path.name for path in before.keys() ^ after.keys()} <= {"lock"}
    assert all(after[path] == data for path, data in before.items() if path.name != "lock")


def test_damaged_identity_without_metadata_requires_the_server_id(tmp_path):
    (tmp_path / "liftbridge").write_bytes(b"")
    with pytest.raises(DataDirectoryError, match="--server-id and the id that this server had"):
        on_reopened(tmp_path)
    assert on_reopened(tmp_path, "one") == ("one", None)
    assert on_reopened(tmp_path) == ("one", None)


def test_identity_is_recovered_from_the_revision_file(tmp_path):
    directory(tmp_path, registered("one", NODE, 2), snapshot_after=0)
    (tmp_path / "liftbridge").unlink()
    for journal in (tmp_path / "metadata").iterdir():
        journal.write_bytes(b"?" * 2000)
    (tmp_path / "revision").write_text("one 7\ntwo 9\n")
    assert on_reopened(tmp_path, "configured") == ("one", None)
