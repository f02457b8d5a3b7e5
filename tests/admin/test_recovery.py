"""`liftbridge recover` on the files of one server: refusals, interruptions, and the ids of clusters."""

from __future__ import annotations

import itertools
import os
import shutil
import uuid

import pytest
from calls import create, publish, publish_many, read_all
from harness import Server, run_command

from liftbridge.admin.errors import CommandError
from liftbridge.admin.recovery import planned_recovery
from liftbridge.broker.datadir.identity import DataDirectory
from liftbridge.broker.metadata.initial_journal import (
    JoinClusterDecision,
    create_initial_journal,
    finish_replacement,
)
from liftbridge.broker.metadata.stored_state import read_stored_state
from liftbridge.core.metadata.recovery import recoveries_of, replaces, successor_id

VALUES = [b"%d" % number for number in range(10)]


def recover(directory, *flags, status=0):
    done = run_command("recover", str(directory), *flags)
    assert done.status == status, done
    return done


def files_of(directory):
    paths = (path for path in directory.rglob("*") if path.is_file() and path.name != "lock")
    return {path: path.read_bytes() for path in paths}


@pytest.fixture(scope="module")
def stopped(tmp_path_factory):
    with Server(tmp_path_factory.mktemp("stopped")) as server:
        create(server.api(), "orders", partitions=2)
        publish_many(server.api(), "orders", VALUES)
        assert "is in use by another server" in recover(server.data_dir, "--accept-loss", status=1).err
        assert not list(server.data_dir.glob("metadata.*"))
        server.stop()
    return server.data_dir


@pytest.fixture
def data(stopped, tmp_path):
    return shutil.copytree(stopped, tmp_path / "data", ignore=shutil.ignore_patterns("nats"))


def test_losses_are_listed_before_anything_changes(data, tmp_path):
    (lost,) = data.glob("streams/*/1")
    shutil.rmtree(lost)
    before = files_of(data)
    listed = recover(data, status=1)
    assert listed.out.startswith("orders\t1\tmissing\tno files here")
    assert "nothing was changed; --accept-loss" in listed.err
    assert files_of(data) == before
    loss, result = recover(data, "--accept-loss", "--json").documents
    assert (loss["stream"], loss["partition"], loss["state"]) == ("orders", 1, "missing")
    assert "was recovered before" in recover(data, "--accept-loss").err
    assert replaces(read_stored_state(data)[0], uuid.UUID(result["cluster"]))
    with Server(tmp_path) as server:
        assert [each.value for each in read_all(server.api(), "orders")] == VALUES
        assert publish(server.api(), "orders", partition=1).offset == 0


def test_unusable_directories_are_refused(data, tmp_path):
    assert "is not the data directory of a server" in recover(tmp_path / "typo", status=1).err
    assert not (tmp_path / "typo").exists()
    joined = DataDirectory.open(tmp_path / "joined")
    create_initial_journal(joined, JoinClusterDecision(uuid.uuid4(), ()))
    joined.close()
    assert "never received the metadata" in recover(joined.path, "--accept-loss", status=1).err
    (journal,) = data.glob("metadata/journal-*")
    journal.write_bytes(b"damaged" * 1000)
    assert "`liftbridge log restore`" in recover(data, "--accept-loss", status=1).err
    shutil.rmtree(data / "metadata")
    assert "`liftbridge log restore`" in recover(data, "--accept-loss", status=1).err


def test_another_user_is_refused(data, monkeypatch):
    owner = os.geteuid()
    monkeypatch.setattr(os, "geteuid", lambda: owner + 1)
    with pytest.raises(CommandError, match=f"run this as user {owner}"), planned_recovery(data, print):
        pass


class CrashError(BaseException):
    """The process has died."""


def recover_until(directory, steps, monkeypatch):
    """Let the recovery die before a sync or a rename. Returns whether it has completed."""
    count = itertools.count()

    def dying(call):
        def step(*arguments):
            if next(count) == steps:
                raise CrashError
            return call(*arguments)

        return step

    with monkeypatch.context() as patches, planned_recovery(directory, print) as recovery:
        for name in ("rename", "replace"):
            patches.setattr(type(directory), name, dying(getattr(type(directory), name)))
        patches.setattr(os, "fsync", dying(lambda _: None))
        try:
            recovery.apply()
        except CrashError:
            return False
    return True


@pytest.mark.slow
def test_interrupted_recovery_is_refused_by_servers_and_can_be_repeated(data, tmp_path, monkeypatch):
    old_id, old = read_stored_state(data)
    outcomes = []
    for steps in itertools.count():
        copy = shutil.copytree(data, tmp_path / str(steps) / "data")
        if recover_until(copy, steps, monkeypatch):
            break
        opened = DataDirectory.open(copy)
        finish_replacement(opened)
        opened.close()
        outcomes.append((opened.cluster_id == old_id, read_stored_state(copy)[0] == old_id))
        if outcomes[-1] == (True, False) and outcomes[-2] != outcomes[-1]:
            server = Server(copy.parent)
            server.spawn()
            assert server.wait_end() == 1
            server.wait_log("repeat `liftbridge recover`")
            server.close()
        assert recover_until(copy, None, monkeypatch)
        new_id, new = read_stored_state(copy)
        assert replaces(new_id, old_id)
        assert new.streams["orders"].stream_id == old.streams["orders"].stream_id
    assert list(dict.fromkeys(outcomes)) == [(True, True), (True, False), (False, False)]
    with Server(tmp_path / str(steps // 2)) as server:
        assert [each.value for each in read_all(server.api(), "orders")] == VALUES


def test_later_recoveries_replace_earlier_ones_of_the_same_cluster():
    original, stranger = uuid.uuid4(), uuid.uuid4()
    first, sibling = (successor_id(original, uuid.uuid4()) for _ in range(2))
    second = successor_id(first, uuid.uuid4())
    ids = (original, stranger, first, sibling, second)
    assert [recoveries_of(each) for each in ids] == [0, 0, 1, 1, 2]
    assert {(new, old) for new in ids for old in ids if replaces(new, old)} == {
        (first, original),
        (sibling, original),
        (second, original),
        (second, first),
        (second, sibling),
    }
