"""`liftbridge log verify` and `log repair` compare the files of a server with its manifest."""

import json
import shutil
import uuid

import pytest
from harness import run_command
from log_helpers import (
    BATCH_HEADER,
    KEY,
    SEGMENT_HEADER,
    STREAM,
    numbered,
    numbers,
    open_log,
    read_all,
    segments,
)
from metadata_cases import create
from repair_helpers import spoil

from liftbridge.broker.datadir.manifest import load_manifest
from liftbridge.broker.metadata.initial_journal import create_journal_from
from liftbridge.core.metadata.placement import ReplicaPlacement
from liftbridge.core.metadata.state import ClusterState
from liftbridge.log.files import index_path
from liftbridge.log.manifest import UNKNOWN_START, Manifest

LOSSES = {"directory": ("missing", 0, 12), "first": ("missing", 0, 3), "last": ("incomplete", 9, 12)}


def build(data, replicas, loss):
    """Write a data directory with a log of four segments, lose some of it, and return the log's directory."""
    directory, manifest = data / "streams" / str(STREAM) / "3", Manifest(data / "manifest")
    log = open_log(directory, manifest=manifest, segment_max_bytes=1)
    for first in range(0, 12, 3):
        log.writer.append(numbered(first, 3), 1)
    log.close()
    log.record_commit(12, trusted=True)
    manifest.flush()
    if replicas:
        state = ClusterState()
        state.apply(1, create(stream_id=STREAM, partitions=(ReplicaPlacement(replicas, "a"),) * 4))
        create_journal_from(data / "metadata", state, uuid.UUID(int=1), 1)
    if loss == "directory":
        shutil.rmtree(directory.parent)
    else:
        path = segments(directory)[0 if loss == "first" else -1]
        path.unlink()
        index_path(path).unlink()
    return directory


def run(*arguments, status):
    done = run_command("log", *map(str, arguments))
    assert done.status == status, done
    return done


def findings(place, status):
    partition, _ = map(json.loads, run("verify", place, "--json", status=status).out.splitlines())
    return [(each["kind"], each["first_offset"], each["next_offset"]) for each in partition["findings"]]


@pytest.mark.parametrize("loss", LOSSES)
def test_lost_files_are_reported_and_nothing_is_changed(tmp_path, loss):
    directory = build(tmp_path, ("a",), loss)
    before = sorted(tmp_path.rglob("*"))
    for place in (tmp_path, directory.parent, directory):
        assert findings(place, 1)[0] == LOSSES[loss]
    assert "nothing was changed" in run("repair", tmp_path, status=1).out
    assert sorted(tmp_path.rglob("*")) == before
    assert "no such directory" in run("verify", directory.with_name("2"), status=2).err


@pytest.mark.parametrize("loss", LOSSES)
def test_single_replica_gives_up_its_loss_at_once(tmp_path, loss):
    directory, (_, first, following) = build(tmp_path, ("a",), loss), LOSSES[loss]
    done = run("repair", directory, "--accept-loss", "--json", status=0)
    assert [each["lost"] for each in json.loads(done.out)["segments"]] == [[[first, following]]]
    assert not done.err
    assert [kind for kind, *_ in findings(tmp_path, 0)] == ["kept"]
    log = open_log(directory, manifest=load_manifest(tmp_path))
    assert (log.damage, log.next_offset, log.promised.accepted) == ((), 12, ())
    assert numbers(read_all(log)) == [each for each in range(12) if not first <= each < following]
    log.close()


@pytest.mark.parametrize("loss", LOSSES)
@pytest.mark.parametrize("replicas", [("a", "b", "c"), None], ids=["replicated", "without metadata"])
def test_replica_leaves_an_accepted_loss_to_the_cluster(tmp_path, replicas, loss):
    directory, lost = build(tmp_path, replicas, loss), LOSSES[loss][1:]
    assert "any running replica that has them" in run("repair", tmp_path, "--accept-loss", status=0).err
    assert ("accepted", *lost) in findings(tmp_path, 0)
    assert run("repair", tmp_path, status=0).out == ""
    manifest = load_manifest(tmp_path)
    log = open_log(directory, manifest=manifest, replicated=True)
    assert log.holes == manifest.get(KEY).accepted == (lost,)
    assert (log.epochs, log.next_offset, log.promised.trusted) == (((1, 0),), 12, True)
    log.close()


def test_accepted_loss_does_not_excuse_other_damage(tmp_path):
    directory = build(tmp_path, ("a", "b", "c"), "first")
    run("repair", tmp_path, "--accept-loss", status=0)
    spoil(segments(directory)[2], 20)
    assert ("header", 6, 6) in findings(tmp_path, 1)


@pytest.mark.parametrize("replicas", [("a",), ("a", "b", "c")])
def test_replica_is_not_trusted_after_a_repair_has_removed_its_last_batch(tmp_path, replicas):
    """The batch looks like an unfinished write, but may have been committed in the last second."""
    directory = build(tmp_path, replicas, "first")
    with segments(directory)[-1].open("ab") as file:
        file.write(b"a damaged batch")
    run("repair", tmp_path, "--accept-loss", status=0)
    assert b"a damaged batch" not in segments(directory)[-1].read_bytes()
    assert load_manifest(tmp_path).get(KEY).trusted == (len(replicas) == 1)


def test_offsets_before_the_first_file_are_not_given_up_without_a_manifest(tmp_path):
    """Retention may have removed them, and the command has not listed them as lost."""
    directory = build(tmp_path, ("a", "b", "c"), "first")
    (tmp_path / "manifest").unlink()
    spoil(segments(directory)[1], SEGMENT_HEADER + BATCH_HEADER)
    run("repair", tmp_path, "--accept-loss", status=0)
    entry = load_manifest(tmp_path).get(KEY)
    assert (entry.accepted, entry.start, entry.trusted) == (((6, 9),), UNKNOWN_START, False)
