"""`liftbridge import`, and servers started on imported data."""

from __future__ import annotations

import fcntl
import hashlib
import json
import os
from pathlib import Path

import no_sync
import pytest
from calls import TIMEOUT, publish, read, until
from command_runner import CommandRunner
from harness import Nats, Server
from original_files import SECOND, Encryption, Message, creation, stream, write_directory, write_segment

from liftbridge.broker.config import load
from liftbridge.broker.datadir.manifest import load_manifest
from liftbridge.broker.metadata.stored_state import read_stored_state
from liftbridge.importing.importer import DataDirectoryImporter, ImportReporter
from liftbridge.proto import api_pb2, internal_pb2
from liftbridge.proto import original_pb2 as original

KEY = "0123456789abcdef"
RUNNER = CommandRunner()


@pytest.fixture(scope="module", autouse=True)
def _close_runner():
    yield
    RUNNER.close()


def bring(*directories: Path, to: Path, status: int = 0, key: str = "", options: tuple[str, ...] = ()):
    """Run the command; it must end with this status."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("LIFTBRIDGE_")}
    if key:
        environment["LIFTBRIDGE_ENCRYPTION_KEY"] = key
    arguments = "import", *map(str, directories), "--data-dir", str(to), "--json", *options
    done = RUNNER.run(arguments, environment | no_sync.SWITCH)
    assert "Traceback" not in done.err, done.err
    assert done.status == status, done
    return done


def digest(directory: Path) -> str:
    """Names, times and contents of everything below a directory."""
    parts = []
    for path in sorted(directory.rglob("*")):
        status = path.stat()
        parts.append(f"{path} {status.st_mode} {status.st_mtime_ns}")
        if path.is_file():
            parts.append(hashlib.sha256(path.read_bytes()).hexdigest())
    return "\n".join(parts)


def cursor(name: str, stream_name: str, partition: int, offset: int) -> Message:
    value = internal_pb2.Cursor(stream=stream_name, partition=partition, cursor_id=name, offset=offset)
    key = f"{name},{stream_name},{partition}".encode()
    return Message(value.SerializeToString(), key, subject=b"liftbridge-default.cursors")


def write_shop(path: Path) -> None:
    """A directory with a stream of each kind."""
    frozen = original.OriginalEntry(
        operation=original.ORIGINAL_SET_READONLY,
        set_readonly=original.OriginalPause(stream="frozen", flag=True),
    )
    paused = original.OriginalEntry(
        operation=original.ORIGINAL_PAUSE_STREAM, pause_stream=original.OriginalPause(stream="paused")
    )
    gone = original.OriginalEntry(
        operation=original.ORIGINAL_DELETE_STREAM, delete_stream=original.OriginalDeletion(stream="gone")
    )
    write_directory(
        path,
        [creation(stream("frozen")), creation(stream("paused")), gone, frozen, paused],
        after=500,
        snapshot=[
            stream("__cursors", subject="liftbridge-default.cursors", compact_enabled=1),
            stream("orders", 2, subject="shop.orders", retention_max_age_ms=-1, segment_max_bytes=1 << 40),
            stream("secret", encryption=1),
            stream("gone"),
        ],
    )
    for partition in range(2):
        subject = b"shop.orders" + b".1" * partition
        messages = [Message(b"%d" % n, b"k", {"h": b"\xff"}, subject) for n in range(50)]
        write_segment(path / "streams" / "orders" / str(partition), 100 * partition, messages)
    seal = Encryption(KEY.encode())
    write_segment(path / "streams/secret/0", 0, [Message(seal(b"secret %d" % n)) for n in range(3)])
    write_segment(path / "streams/frozen/0", 0, [Message(b"cold")])
    write_segment(path / "streams/paused/0", 0, [Message(b"asleep")])
    positions = [cursor("reader", "orders", 0, 3), cursor("reader", "orders", 0, 7)]
    write_segment(path / "streams/__cursors/0", 0, [*positions, cursor("__group:billing", "orders", 1, 120)])


def test_imported_server_has_all_data(tmp_path):
    old, new = tmp_path / "old", tmp_path / "server" / "data"
    write_shop(old)
    before = digest(old)
    done = bring(old, to=new, key=KEY)
    assert digest(old) == before
    assert done.documents == [
        {
            "streams": 5,
            "partitions": 6,
            "messages": 108,
            "damaged": 0,
            "altered": 0,
            "data_dir": str(new),
        }
    ]
    assert not any(b"secret 1" in path.read_bytes() for path in new.rglob("*.log"))
    config = {"cursors.stream.partitions": 1, "activity.stream.enabled": True}
    with Server(tmp_path / "server", config, environment={"LIFTBRIDGE_ENCRYPTION_KEY": KEY}) as server:
        assert server.server_id == "one"
        api = server.api()
        metadata = api.FetchMetadata(api_pb2.FetchMetadataRequest(), timeout=TIMEOUT)
        found = {each.name: each for each in metadata.streamMetadata}
        assert found["orders"].subject == "shop.orders"
        assert found["orders"].creationTimestamp == SECOND
        assert found["frozen"].partitions[0].readonly
        assert found["paused"].partitions[0].paused
        assert "gone" not in found
        for partition in range(2):
            messages = read(api, "orders", 50, partition)
            assert [each.offset - 100 * partition for each in messages] == list(range(50))
            assert {(each.key, each.headers["h"]) for each in messages} == {(b"k", b"\xff")}
            assert [each.timestamp for each in messages] == [SECOND + each.offset * 1000 for each in messages]
            assert messages[7].value == b"7"
            assert messages[7].subject == "shop.orders" + ".1" * partition
        assert [each.value for each in read(api, "secret", 3)] == [b"secret 0", b"secret 1", b"secret 2"]
        for name, partition, offset in (("reader", 0, 7), ("__group:billing", 1, 120)):
            request = api_pb2.FetchCursorRequest(stream="orders", partition=partition, cursorId=name)
            assert api.FetchCursor(request, timeout=TIMEOUT).offset == offset
        assert publish(api, "orders", b"new", partition=1, ackPolicy=api_pb2.ALL).offset == 150
        assert publish(api, "paused", b"new", ackPolicy=api_pb2.ALL).offset == 1
        # Events go on behind those of the original.
        event = api_pb2.ActivityStreamEvent.FromString(read(api, "__activity", 1)[0].value)
        assert event.id > 506


@pytest.mark.parametrize(
    ("configured", "limited"), [("", {"young"}), ("streams.retention.max.age: 90d", set())]
)
def test_default_age_limit_becomes_a_setting_unless_it_would_delete_messages(tmp_path, configured, limited):
    old, new, config = tmp_path / "old", tmp_path / "new", tmp_path / "original.yaml"
    streams = [stream("young"), stream("archive"), stream("own", retention_max_age_ms=-1)]
    write_directory(old, list(map(creation, streams)))
    write_segment(old / "streams/archive/0", 0, [Message(b"from 2023")])
    for name in "young", "own":
        write_segment(old / "streams" / name / "0", 0, [])
    config.write_text(configured)
    bring(old, to=new, options=("--config", str(config)))
    found = read_stored_state(new)[1].streams.values()
    assert {
        each.name for each in found if each.settings.retention_max_age_ms == 7 * 24 * 3600 * 1000
    } == limited


def interrupt(old: Path, new: Path) -> None:
    """Import until the first partition is copied."""

    def end(done: int, total: int) -> None:
        raise KeyboardInterrupt

    config = load(None, {"data.dir": str(new)}, {"LIFTBRIDGE_ENCRYPTION_KEY": KEY})
    with pytest.raises(KeyboardInterrupt):
        DataDirectoryImporter(config, ImportReporter(print, end)).run([old])


def test_interrupted_import_continues(tmp_path):
    old, new = tmp_path / "old", tmp_path / "new"
    write_shop(old)
    interrupt(old, new)
    assert (new / "import").exists()
    assert not (new / "metadata").exists()
    server = Server(tmp_path)
    server.data_dir = new
    server.spawn()
    assert server.wait_end() == 1
    server.wait_log("has not ended; run the same `liftbridge import` again")

    assert bring(old, to=new, key=KEY).documents[0]["messages"] == 108
    assert not (new / "import").exists()
    assert "is not empty" in bring(old, to=new, key=KEY, status=1).err


def test_import_does_not_continue_with_other_data(tmp_path):
    old, new = tmp_path / "old", tmp_path / "new"
    write_shop(old)
    interrupt(old, new)
    write_segment(old / "streams/frozen/0", 0, [Message(b"cold"), Message(b"later")])
    assert "or have changed since" in bring(old, to=new, key=KEY, status=1).err


def test_encrypted_values_require_the_original_key(tmp_path):
    old = write_directory(tmp_path / "old", [creation(stream("a"))])  # the configuration file had the setting
    seal = Encryption(KEY.encode())
    write_segment(old / "streams/a/0", 0, [Message(seal(b"hidden text"))])
    done = bring(old, to=tmp_path / "without")
    assert "look encrypted" in done.err

    bring(old, to=tmp_path / "with", key=KEY)
    logs = list((tmp_path / "with").rglob("*.log"))
    assert not any(b"hidden text" in path.read_bytes() for path in logs)

    old = write_directory(tmp_path / "set", [creation(stream("a", encryption=1))])
    write_segment(old / "streams/a/0", 0, [Message(seal(b"text"))])
    assert "stream a is encrypted; set LIFT" in bring(old, to=tmp_path / "none", status=1).err
    assert "has another key" in bring(old, to=tmp_path / "wrong", key="another key 1234", status=1).err


def test_damage_is_reported(tmp_path):
    old = write_directory(tmp_path / "old", [creation(stream("a"))])
    path = write_segment(old / "streams/a/0", 0, [Message(b"%d" % number) for number in range(9)])
    path.write_bytes(path.read_bytes()[:-1])
    done = bring(old, to=tmp_path / "new", status=1)
    assert (done.documents[0]["messages"], done.documents[0]["damaged"]) == (8, 1)
    assert "after offset 7" in done.err


@pytest.mark.parametrize(
    "left",
    ["raft/raft.db", "streams/a/0/leader-epoch-checkpoint", "streams/a/0/0.log"],
    ids=lambda name: name[-9:],
)
def test_server_refuses_data_of_the_original(tmp_path, left):
    server = Server(tmp_path)
    (server.data_dir / left).parent.mkdir(parents=True)
    (server.data_dir / left).write_bytes(b"something")
    before = digest(server.data_dir)
    server.spawn()
    assert server.wait_end() == 1
    server.wait_log(f"liftbridge import {server.data_dir} --data-dir NEW")
    assert digest(server.data_dir) == before


def test_imported_directory_opens(tmp_path):
    with Server(tmp_path) as server:
        publish(server.api(), create_stream(server), b"ours", ackPolicy=api_pb2.ALL)
        server.stop()
        write_shop_files(server.data_dir)
        server.start()
        assert read(server.api(), "ours", 1)[0].value == b"ours"


def create_stream(server: Server) -> str:
    request = api_pb2.CreateStreamRequest(name="ours", subject="ours")
    server.api().CreateStream(request, timeout=TIMEOUT)
    return "ours"


def write_shop_files(path: Path) -> None:
    """Write files that the original server leaves beside those of this one."""
    (path / "raft").mkdir()
    (path / "raft" / "raft.db").write_bytes(b"old")
    write_segment(path / "streams" / "orders" / "0", 0, [Message(b"old")])


def test_running_original_prevents_the_import(tmp_path):
    old = write_directory(tmp_path / "old", [creation(stream("a"))])
    write_segment(old / "streams/a/0", 0, [])
    with (old / "raft" / "raft.db").open("rb") as file:
        fcntl.flock(file, fcntl.LOCK_EX)  # as the original does
        assert "a server runs on" in bring(old, to=tmp_path / "new", status=1).err
    bring(old, to=tmp_path / "new")


def test_target_directory_must_be_separate_and_empty(tmp_path):
    old = write_directory(tmp_path / "old", [creation(stream("a"))])
    for target in (old, old / "new", tmp_path):
        assert "overlap" in bring(old, to=target, status=1).err
    (tmp_path / "used").mkdir()
    (tmp_path / "used" / "file").touch()
    assert "is not empty" in bring(old, to=tmp_path / "used", status=1).err


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a directory to another user")
def test_root_does_not_import_into_a_directory_of_the_servers_user(tmp_path):
    old, home = write_directory(tmp_path / "old", [creation(stream("a"))]), tmp_path / "home"
    home.mkdir()
    os.chown(home, 65534, 65534)
    for target in (home, home / "new" / "data"):
        assert "sudo -u '#65534'" in bring(old, to=target, status=1).err
    assert not list(home.iterdir())


# ---- clusters ----


def write_cluster(path: Path) -> list[Path]:
    """Directories of the servers one, two and three. Each of the streams has another leader."""
    streams = [
        stream("on-two", replicas=("two",)),
        stream("on-all", replicas=("two", "one", "three"), isr=("two", "three")),
    ]
    found = []
    for number, server in enumerate(("one", "two", "three")):
        directory = write_directory(path / server, [creation(each) for each in streams], server=server)
        # `one` lags behind.
        messages = [Message(b"%d" % each) for each in range(5 if server == "one" else 9)]
        write_segment(directory / "streams/on-all/0", 0, messages)
        if number == 1:
            write_segment(directory / "streams/on-two/0", 0, [Message(b"only here")])
        found.append(directory)
    return found


def test_cluster_needs_a_replica_of_each_partition(tmp_path):
    one, two, three = write_cluster(tmp_path / "old")
    done = bring(one, three, to=tmp_path / "new", status=1)
    assert "lack 1 partitions: on-two/0 (on two)" in done.err
    done = bring(one, to=tmp_path / "alone", options=("--skip-missing",))
    assert done.documents[0]["messages"] == 5
    assert "was not in sync" in done.err
    assert bring(one, two, to=tmp_path / "new").documents[0]["messages"] == 10


def test_other_servers_join_with_their_ids(tmp_path):
    directories = write_cluster(tmp_path / "old")
    bring(*directories, to=tmp_path / "one" / "data")
    with Nats(tmp_path / "nats") as nats:
        config = {"nats.servers": [nats.url]}
        servers = [Server(tmp_path / "one", config, embedded=False)]
        servers += [
            Server(
                tmp_path / name,
                {**config, "clustering.server.id": name, "clustering.raft.bootstrap.seed": False},
                embedded=False,
            )
            for name in ("two", "three")
        ]
        try:
            for server in servers:
                server.start()
            api = servers[0].api()
            request = api_pb2.FetchMetadataRequest(streams=["on-all"])

            def in_sync() -> bool:
                (found,) = api.FetchMetadata(request, timeout=TIMEOUT).streamMetadata
                return sorted(found.partitions[0].isr) == ["one", "three", "two"]

            until(in_sync)
            assert [each.value for each in read(api, "on-all", 9)] == [b"%d" % each for each in range(9)]
        finally:
            for server in servers:
                server.close()


def test_files_of_unknown_streams_are_named(tmp_path):
    old = write_directory(tmp_path / "old", [creation(stream("a"))])
    for name in ("a", "b"):
        write_segment(old / "streams" / name / "0", 0, [Message(b"1")])
    done = bring(old, to=tmp_path / "new")
    assert f"{old} has files of b, which the cluster does not know" in done.err
    assert done.documents[0]["messages"] == 1


@pytest.mark.slow
def test_invalid_server_ids_are_replaced(tmp_path):
    """The original server also accepts host names as ids."""
    streams = [creation(stream("a", replicas=("b.example.org", "a.example.org", "c")))]
    old = write_directory(tmp_path / "old", streams, server="a.example.org")
    write_segment(old / "streams/a/0", 0, [Message(b"1")])
    bring(old, to=tmp_path / "server" / "data")
    with Server(tmp_path / "server") as server:
        request = api_pb2.FetchMetadataRequest()
        api = server.api()
        (found,) = api.FetchMetadata(request, timeout=TIMEOUT).streamMetadata
        assert list(found.partitions[0].replicas) == [server.server_id, "c"]
        # The controller waits for the other replica, which may have more, before this one leads.
        until(lambda: api.FetchMetadata(request, timeout=TIMEOUT).streamMetadata[0].partitions[0].leader)
        assert read(server.api(), "a", 1)[0].value == b"1"


def test_json_output_is_one_document(tmp_path):
    old = write_directory(tmp_path / "old", [])
    (line,) = bring(old, to=tmp_path / "new").out.splitlines()
    assert json.loads(line)["streams"] == 0


def test_manifest_has_the_start_of_each_imported_log(tmp_path):
    write_shop(tmp_path / "old")
    bring(tmp_path / "old", to=tmp_path / "new", key=KEY)
    manifest = load_manifest(tmp_path / "new")
    assert manifest.is_intact
    assert sorted(manifest.get(key).start for key in manifest.logs()) == [0, 0, 0, 0, 0, 100]
