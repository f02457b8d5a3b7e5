"""Servers that lost their identity file, or have that of another server or cluster."""

from __future__ import annotations

import os
import shutil
import uuid

import pytest
from calls import create, nullable, publish, publish_many
from harness import Nats, Server, run_command
from servers import until, values

from liftbridge.broker.datadir.identity import METADATA_DIRECTORY, DataDirectory
from liftbridge.broker.metadata.journal import MetadataJournal
from liftbridge.core.raft import EntryKind, RaftLogEntry, RaftMembership, encode_members

KEY = {"LIFTBRIDGE_ENCRYPTION_KEY": "k" * 32}
VALUES = [b"%d" % number for number in range(100)]


def files(server: Server) -> list[str]:
    """The logs that a server has on its disk."""
    return sorted(str(path) for path in (server.data_dir / "streams").rglob("*.log"))


def restore(server: Server, *arguments: object) -> str:
    """Run `liftbridge log restore` with a running server, and return its output."""
    done = run_command(
        *("log", "restore", *map(str, arguments), "--server", server.address),
        environment={**os.environ, **KEY},
    )
    assert done.status == 0, done
    return done.out + done.err


@pytest.fixture
def nats(tmp_path):
    with Nats(tmp_path / "nats") as nats:
        yield nats


def test_server_without_identity_file_keeps_its_data(tmp_path):
    with Server(tmp_path) as server:
        create(server.api(), "orders")
        publish_many(server.api(), "orders", VALUES)
        server_id = server.server_id
        for loss in ("missing", "empty"):
            server.stop()
            (server.data_dir / "liftbridge").unlink()
            if loss == "empty":
                (server.data_dir / "liftbridge").touch()
            server.start()
            assert server.server_id == server_id
            assert values(server.api(), "orders", len(VALUES)) == VALUES


def test_logs_of_a_lost_cluster_are_kept_and_restored(tmp_path):
    """Without identity and metadata, nothing says to which streams the files belong."""
    with Server(tmp_path, environment=KEY) as server:
        create(server.api(), "orders", subject="orders.new", partitions=2, encryption=nullable(True))
        publish_many(server.api(), "orders", VALUES, partition=1)
        publish(server.api(), "orders", b"value", key=b"key", headers={"header": b"h"})
        server.stop()
        shutil.rmtree(server.data_dir / "metadata")
        (server.data_dir / "liftbridge").unlink()
        before = files(server)
        server.start()
        (directory,) = (server.data_dir / "streams").iterdir()
        server.wait_log(f"{directory} has a stream that this cluster does not know")
        assert files(server) == before
        said = restore(server, directory, "again")
        assert "stream again was created and records orders.new" in said
        assert "101 messages" in said
        assert values(server.api(), "again", len(VALUES), 1) == VALUES
        assert until(lambda: values(server.api(), "again", 1)) == [b"value"]


def test_data_directory_of_another_cluster_is_reported_on_both_sides(tmp_path, nats):
    """Its metadata names a second server, which is absent."""
    config = {"nats.servers": [nats.url], "clustering.server.id": "one"}
    cluster_id = uuid.UUID(int=7)
    wrong = Server(tmp_path / "wrong", {**config, "clustering.server.id": "two"}, embedded=False)
    data = DataDirectory.open(wrong.data_dir, "two")
    members = RaftLogEntry(1, 1, EntryKind.MEMBERS, encode_members(RaftMembership(frozenset({1, 2}))))
    MetadataJournal.create(wrong.data_dir / METADATA_DIRECTORY, cluster_id, 1, entries=[members]).close()
    data.close()
    with Server(tmp_path / "one", config, embedded=False) as server:
        wrong.spawn()
        assert wrong.wait_end(90) == 1
        wrong.wait_log(f"belongs to cluster {cluster_id}, of which no other server was found, and server one")
        wrong.wait_log("If the directory holds no streams, move it away")
        server.wait_log(f"server two at {wrong.address.partition(':')[0]}:")
        assert f"belongs to cluster {cluster_id} and this one to" in server.log


def test_only_copy_of_a_replica_is_never_deleted(tmp_path):
    """The identity file belongs to another server, so all partitions seem to have moved away."""
    with Server(tmp_path, {"clustering.server.id": "one"}) as server:
        create(server.api(), "orders", replicationFactor=1)
        publish_many(server.api(), "orders", VALUES)
        server.stop()
        other = DataDirectory.open(tmp_path / "other", "two")
        other.close()
        shutil.copy(tmp_path / "other" / "liftbridge", server.data_dir)
        before = files(server)
        server.start()
        assert server.server_id == "two"
        server.wait_log(
            "orders/0, which is complete on no other running server, maybe the only copy: it is kept"
        )
        assert files(server) == before
        (directory,) = (server.data_dir / "streams").iterdir()
        assert "100 messages" in restore(server, directory, "again")
        assert values(server.api(), "again", len(VALUES)) == VALUES
