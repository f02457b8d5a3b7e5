"""The metadata controller on a real directory: ordering, cancellation, failures and kill -9."""

from __future__ import annotations

import os
import uuid
from pathlib import Path

import pytest
import trio
from forked_programs import program
from metadata_cases import create

from liftbridge.broker.datadir.identity import DataDirectory
from liftbridge.broker.metadata.controller import LEADER_UNKNOWN_TEXT, MetadataController
from liftbridge.broker.metadata.journal import JournalError, MetadataJournal
from liftbridge.broker.metadata.journal_opening import ControllerStartError
from liftbridge.broker.metadata.raft_node import REPLAY_SECONDS, REPLAY_TO_SNAPSHOT
from liftbridge.core.metadata.model import StreamSettings
from liftbridge.core.metadata.operations import CreateStreamOperation, DeleteStreamOperation
from liftbridge.core.raft import EntryKind, RaftLogEntry
from liftbridge.proto import internal_pb2
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.reasons import Reason

NOW = 1_700_000_000_000_000_000
NO_KEY = "LIFTBRIDGE_ENCRYPTION_KEY is not set"
# A cluster begins with its member and its feature level, and a server with an entry that shows that it leads.
FIRST = 4


@pytest.fixture
def data(tmp_path):
    directory = DataDirectory.open(tmp_path / "data", "node1")
    yield directory
    directory.close()


async def started(data: DataDirectory, **changes: object) -> MetadataController:
    arguments = {
        "namespace": "test",
        "bootstrap": True,
        "clock": lambda: NOW,
        "encryption_refusal": NO_KEY,
        **changes,
    }
    return await MetadataController.start(data, **arguments)


async def test_stream_survives_restart(data):
    controller = await started(data)
    settings = StreamSettings(retention_max_bytes=0, min_isr=1, nats_zero_suffix=False)
    stream = await controller.catalog.create_stream(
        name="orders", subject="shop.*", group="g", partitions=2, settings=settings
    )
    assert (stream.creation_ns, stream.settings, stream.group) == (NOW, settings, "g")
    assert [partition.replicas for partition in stream.partitions] == [("node1",), ("node1",)]
    assert controller.state.streams == {"orders": stream}
    snapshot = controller.state.snapshot()
    await controller.close()

    again = await started(data, bootstrap=False)
    assert again.state.snapshot() == snapshot
    assert again.state.stream("orders") == stream
    assert await again.catalog.delete_stream("orders") == stream
    await again.close()

    third = await started(data)
    assert third.state.streams == {}
    assert list(third.state.deleted_ids) == [stream.stream_id]
    await third.close()


@pytest.mark.parametrize(
    ("changes", "code"),
    [
        ({"name": ""}, Reason.INVALID_ARGUMENT),
        ({"subject": "test.x"}, Reason.INVALID_ARGUMENT),
        ({"replication_factor": 2}, Reason.INVALID_ARGUMENT),
        ({"replication_factor": -2}, Reason.INVALID_ARGUMENT),
        # The replication factor is checked before the name.
        ({"name": "taken", "replication_factor": 2}, Reason.INVALID_ARGUMENT),
        ({"name": "taken"}, Reason.ALREADY_EXISTS),
        ({"settings": StreamSettings(encryption=True)}, Reason.FAILED_PRECONDITION),
        ({"settings": StreamSettings(sync_policy="often")}, Reason.INVALID_ARGUMENT),
    ],
)
async def test_refused_operation_is_not_journaled(data, changes, code):
    controller = await started(data)
    await controller.catalog.create_stream(name="taken", subject="taken", replication_factor=-1)
    before = {path: path.read_bytes() for path in (data.path / "metadata").iterdir()}
    seen = []
    controller.subscribe(lambda *arguments: seen.append(arguments), lambda: None)
    with pytest.raises(MetadataError) as caught:
        await controller.catalog.create_stream(**{"name": "fresh", "subject": "fresh", **changes})
    assert caught.value.code is code
    with pytest.raises(MetadataError) as caught:
        await controller.catalog.delete_stream("fresh")
    assert caught.value.code is Reason.NOT_FOUND
    with pytest.raises(MetadataError) as caught:
        await controller.catalog.delete_stream("__cursors")
    assert caught.value.code is Reason.INVALID_ARGUMENT
    assert {path: path.read_bytes() for path in (data.path / "metadata").iterdir()} == before
    assert seen == []
    await controller.close()


async def test_stream_is_encrypted_with_a_key(data):
    controller = await started(data, encryption_refusal="")
    stream = await controller.catalog.create_stream(
        name="a", subject="a", settings=StreamSettings(encryption=True)
    )
    assert stream.settings.encryption
    await controller.close()


async def test_refusal_of_encryption_has_the_reason(data):
    controller = await started(data)
    with pytest.raises(MetadataError, match=NO_KEY) as caught:
        await controller.catalog.create_stream(
            name="a", subject="a", settings=StreamSettings(encryption=True)
        )
    assert caught.value.code is Reason.FAILED_PRECONDITION
    await controller.close()


async def test_settings_of_false_and_zero_require_no_feature(data):
    controller = await started(data)
    off = StreamSettings(encryption=False, compact_enabled=False, auto_pause_time_ms=0)
    stream = await controller.catalog.create_stream(name="orders", subject="orders", settings=off)
    assert stream.settings == off
    await controller.close()


async def test_subscribers_are_notified_before_the_caller(data):
    controller = await started(data)
    heard = []

    def hear(index, operation, stream):
        # Applied and durable already.
        assert controller.state.applied_index == index
        stored = b"".join(path.read_bytes() for path in (data.path / "metadata").iterdir())
        assert operation.encode() in stored
        heard.append((index, type(operation), stream.name))

    controller.subscribe(hear, lambda: None)
    await controller.catalog.create_stream(name="a", subject="a")
    assert heard == [(FIRST, CreateStreamOperation, "a")]
    stream = await controller.propose(create("b", partitions=controller.state.stream("a").partitions))
    await controller.propose(DeleteStreamOperation("b", stream.stream_id))
    await controller.catalog.delete_stream("a")
    expected = [(CreateStreamOperation, "b"), (DeleteStreamOperation, "b"), (DeleteStreamOperation, "a")]
    assert heard[1:] == [(index, *each) for index, each in enumerate(expected, FIRST + 1)]
    await controller.close()


async def test_one_of_several_concurrent_creates_succeeds(data):
    controller = await started(data)
    outcomes = []

    async def attempt():
        try:
            outcomes.append((await controller.catalog.create_stream(name="a", subject="a")).name)
        except MetadataError as error:
            outcomes.append(error.code)

    async with trio.open_nursery() as nursery:
        for _ in range(20):
            nursery.start_soon(attempt)
    assert outcomes.count("a") == 1
    assert outcomes.count(Reason.ALREADY_EXISTS) == 19
    assert controller.state.applied_index == FIRST
    await controller.close()


async def test_cancelled_operation_leaves_state_and_journal_equal(data):
    controller = await started(data, snapshot_entries=1)
    with trio.CancelScope() as scope:
        # Cancelled once the operation is on the disk, before it is applied.
        def cancel(step):
            if step == "record synced":
                trio.from_thread.run_sync(scope.cancel)

        controller.consensus.journal._hook = cancel
        await controller.catalog.create_stream(name="a", subject="a")
        await trio.lowlevel.checkpoint()
    assert scope.cancelled_caught
    assert list(controller.state.streams) == ["a"]
    # What belongs to the operation was done to its end, the snapshot that it made due included.
    assert (data.path / "metadata" / f"snapshot-{FIRST:020}").exists()

    with trio.CancelScope() as scope:
        # Cancelled before it began: nothing happens.
        scope.cancel()
        await controller.catalog.create_stream(name="b", subject="b")
    assert scope.cancelled_caught
    assert list(controller.state.streams) == ["a"]
    snapshot = controller.state.snapshot()
    await controller.close()
    again = await started(data)
    assert again.state.snapshot() == snapshot
    await again.close()


async def test_failed_journal_refuses_the_change_and_is_reopened(data):
    controller = await started(data)
    await controller.catalog.create_stream(name="a", subject="a")
    seen = []
    controller.subscribe(lambda *arguments: seen.append(arguments), lambda: None)
    read_only = os.open(data.path / "metadata" / f"journal-{0:020}", os.O_RDONLY)
    os.dup2(read_only, controller.consensus.journal._descriptor)
    os.close(read_only)
    with pytest.raises(MetadataError, match="could not be written") as caught:
        await controller.catalog.create_stream(name="b", subject="b")
    assert caught.value.code is Reason.INTERNAL
    assert list(controller.state.streams) == ["a"]
    assert seen == []
    await controller.catalog.create_stream(name="c", subject="c")
    await controller.close()
    again = await started(data)
    assert list(again.state.streams) == ["a", "c"]
    await again.close()


async def test_closed_controller_has_no_leader(data):
    controller = await started(data)
    assert controller.is_leader
    await controller.close()
    await controller.close()
    assert not controller.is_leader
    for attempt in (
        lambda: controller.catalog.create_stream(name="a", subject="a"),
        lambda: controller.catalog.delete_stream("a"),
        lambda: controller.propose(create()),
    ):
        with pytest.raises(MetadataError) as caught:
            await attempt()
        assert (caught.value.code, caught.value.text) == (Reason.INTERNAL, LEADER_UNKNOWN_TEXT)


async def test_snapshots_bound_the_journal_and_keep_the_state(data):
    controller = await started(data, snapshot_entries=5)
    for number in range(24 - FIRST):
        await controller.catalog.create_stream(name=f"s{number}", subject="s", partitions=3)
    snapshot = controller.state.snapshot()
    await controller.close()
    names = sorted(path.name for path in (data.path / "metadata").iterdir())
    assert names == [
        f"{kind}-{index:020}" for kind in ("journal", "snapshot") for index in (15, 20)
    ]  # fmt: skip
    again = await started(data)
    assert again.state.snapshot() == snapshot
    await again.close()


async def test_snapshot_is_taken_when_replay_would_be_slow(data):
    """The number of changes does not matter."""
    controller = await started(data)

    async def changed(name, seconds):
        """Whether a change that takes so long makes a snapshot due."""
        controller._state_machine.replay_seconds += seconds
        await controller.catalog.create_stream(name=name, subject="s")
        path = data.path / "metadata" / f"snapshot-{controller.state.applied_index:020}"
        return path.exists()

    assert not await changed("a", REPLAY_SECONDS / 4)
    assert await changed("b", REPLAY_SECONDS)
    assert not await changed("c", REPLAY_SECONDS / 4)
    controller.consensus._snapshot_seconds = REPLAY_SECONDS  # as with a large state
    assert not await changed("d", 2 * REPLAY_SECONDS)
    assert await changed("e", REPLAY_TO_SNAPSHOT * REPLAY_SECONDS)
    controller.consensus._snapshot_seconds = 0
    controller.keep_operations_after(0)  # somebody has yet to read what is in an older journal
    assert not await changed("f", 2 * REPLAY_SECONDS)
    controller.keep_operations_after(controller.state.applied_index)
    assert await changed("g", 0)
    await controller.close()


async def test_failed_snapshot_has_no_effect(data, caplog):
    controller = await started(data, snapshot_entries=FIRST + 1)
    await controller.catalog.create_stream(name="a", subject="a")
    # The place of the snapshot is taken by a directory.
    blocked = data.path / "metadata" / f"snapshot-{FIRST + 1:020}"
    (blocked / "in the way").mkdir(parents=True)
    await controller.catalog.create_stream(name="b", subject="b")
    assert "no snapshot" in caplog.text
    await controller.catalog.create_stream(name="c", subject="c")
    snapshot = controller.state.snapshot()
    await controller.close()
    (blocked / "in the way").rmdir()
    blocked.rmdir()
    again = await started(data)
    assert again.state.snapshot() == snapshot
    await again.close()


# ------------------------------------------------------------------------------------------ starting


async def test_server_without_state_requires_bootstrap_settings(data):
    with pytest.raises(ControllerStartError, match=r"--raft-bootstrap-seed.*liftbridge dev"):
        await started(data, bootstrap=False)
    assert not (data.path / "metadata").exists()
    assert data.cluster_id is None


async def test_a_crash_between_journal_and_identity_keeps_the_cluster(data, tmp_path):
    controller = await started(data)
    cluster_id = data.cluster_id
    assert cluster_id is not None
    await controller.close()
    data.close()
    state = internal_pb2.ServerState(server_id="node1")
    (data.path / "liftbridge").write_bytes(state.SerializeToString())
    again = DataDirectory.open(data.path)
    assert again.cluster_id is None
    controller = await started(again, bootstrap=False)
    await controller.close()
    again.close()
    third = DataDirectory.open(data.path)
    assert third.cluster_id == cluster_id
    third.close()


async def test_lost_metadata_does_not_create_a_new_cluster(data):
    await (await started(data)).close()
    for path in (data.path / "metadata").iterdir():
        path.unlink()
    with pytest.raises(ControllerStartError, match="holds no metadata, but this server belongs to cluster"):
        await started(data)


async def test_metadata_of_another_cluster_is_rejected(data, tmp_path):
    await (await started(data)).close()
    other = DataDirectory.open(tmp_path / "other", "node2")
    await (await started(other)).close()
    (data.path / "metadata").rename(tmp_path / "kept")
    (other.path / "metadata").rename(data.path / "metadata")
    with pytest.raises(ControllerStartError, match="belongs to cluster"):
        await started(data)
    other.close()


async def test_damaged_journal_stops_the_start_and_is_named(data):
    controller = await started(data)
    for name in "abc":
        await controller.catalog.create_stream(name=name, subject=name)
    await controller.close()
    path = data.path / "metadata" / f"journal-{0:020}"
    whole = path.read_bytes()
    # A sector for the header, and one for each record before that of the first stream.
    at = 4 * 512
    path.write_bytes(whole[: at + 16] + b"?" + whole[at + 17 :])
    with pytest.raises(ControllerStartError, match=f"{path} is damaged at byte {at}"):
        await started(data)


async def stored_behind_its_back(data: DataDirectory, payload: bytes) -> int:
    """Have an operation in the journal that the controller would not have put there; its index."""
    controller = await started(data)
    await controller.catalog.create_stream(name="a", subject="a")
    journal = controller.consensus.journal
    index = journal.last_index + 1
    journal.save(None, [RaftLogEntry(index, controller.consensus.core.term, EntryKind.COMMAND, payload)])
    await controller.close()
    return index


async def test_operation_of_unknown_version_stops_the_start(data):
    payload = internal_pb2.Operation(version=1, kind=127).SerializeToString()
    index = await stored_behind_its_back(data, payload)
    with pytest.raises(ControllerStartError, match=f"operation {index} .*kind 127 is not known"):
        await started(data)


async def test_journaled_operation_that_cannot_apply_is_skipped(data):
    await stored_behind_its_back(data, create("a").encode())
    controller = await started(data)
    stream = controller.state.stream("a")
    assert stream.partitions[0].leader == "node1"
    assert (await controller.catalog.create_stream(name="b", subject="b")).name == "b"
    await controller.close()


async def test_full_disk_refuses_operations_until_space_is_free(data, monkeypatch):
    controller = await started(data)
    await controller.catalog.create_stream(name="a", subject="a")

    def full(*arguments):
        raise JournalError("the disk is full")

    with monkeypatch.context() as patch:
        patch.setattr(MetadataJournal, "save", full)
        for name in ("b", "c"):
            with pytest.raises(MetadataError, match="the disk is full"):
                await controller.catalog.create_stream(name=name, subject="x")
    assert list(controller.state.streams) == ["a"]
    await controller.catalog.create_stream(name="c", subject="c")
    await controller.close()

    with monkeypatch.context() as patch:
        patch.setattr(MetadataJournal, "save", full)
        again = await started(data)
        assert list(again.state.streams) == ["a", "c"], "what is there can be read"
        with pytest.raises(MetadataError, match="the disk is full"):
            await again.catalog.delete_stream("a")
    await again.catalog.delete_stream("a")
    await again.close()


# ------------------------------------------------------------------------------------------- kill -9


def test_acknowledged_operations_survive_kill_9(tmp_path):
    directory = tmp_path / "data"
    child = Path(__file__).with_name("metadata_crash_child.py")
    done: dict[str, bool] = {}  # name -> whether it exists
    for round_number in range(6):
        with program(child, directory, round_number) as process:
            assert process.stdout.readline() == "ready\n"
            said = [process.stdout.readline() for _ in range(10 + 3 * round_number)]
            process.kill()
            # What it said between our last look and its death counts as well; its last line may be cut.
            said += [line for line in process.stdout if line.endswith("\n")]
        for line in said:
            assert line[0] in "+-", line
            done[line[1:].strip()] = line[0] == "+"
        found = trio.run(recovered_names, directory)
        # One operation may have been under way: a create nobody heard of, or a delete.
        unheard = found - done.keys()
        assert len(unheard) <= 1
        missing = {name for name, exists in done.items() if exists} - found
        assert len(missing) + len(unheard) <= 1
        for name in missing:
            # Only a delete that was under way can explain it: that of the stream before the last.
            assert said[-1][0] == "+"
            last = int(said[-1].rsplit("-", 1)[1])
            assert last % 3 == 2
            assert name == f"stream-{round_number}-{last - 1}"
        assert not {name for name, exists in done.items() if not exists} & found
        done.update(dict.fromkeys(unheard, True), **dict.fromkeys(missing, False))


async def recovered_names(directory: Path) -> set[str]:
    data = DataDirectory.open(directory)
    try:
        controller = await MetadataController.start(
            data, namespace="test", bootstrap=False, clock=lambda: NOW
        )
        await controller.close()
        assert isinstance(data.cluster_id, uuid.UUID)
        return set(controller.state.streams)
    finally:
        data.close()
