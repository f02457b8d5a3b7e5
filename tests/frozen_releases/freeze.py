"""Runs a release, and archives the data directories and backups that it writes. README.md has the usage.

The servers are filled through the generated stubs and through the release's own commands, because today's
client need not work with an old server.

Invariants:
- Nothing in an archive expires within a century.
- An archive has no path, host name or boot id of the machine that made it, and no port that a test uses.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import tarfile
import tempfile
import time
import uuid
from pathlib import Path

import frozen
import no_sync
import released
from calls import TIMEOUT, create, nullable, publish, publish_many, read_all
from erasure_support import KEY
from harness import Server, run_command
from malformed_headers import ENTRIES, VALID, publish_entries
from mirroring import wait_copied, write_sources
from operating import Operator
from queue_calls import Worker, call, fail, wait_figures
from s3_server import S3
from servers import Servers, metadata, stop_together, until

from liftbridge.broker.datadir.boot_marker import boot_id
from liftbridge.proto import api_pb2, cluster_pb2

CENTURY_MS = 100 * 365 * 86_400_000
MESSAGES = 30
CLEANED = {"segmentMaxBytes": nullable(1024), "cleanerInterval": nullable(200)}
SIMPLE_STREAMS = {
    "plain": {"partitions": 3},
    "compacted": {"compactEnabled": nullable(True), **CLEANED},
    "limited": {"retentionMaxMessages": nullable(10), **CLEANED},
    "encrypted": {"encryption": nullable(True)},
    "lz4": {"compression": "lz4"},
    "zstd": {"compression": "zstd", "syncPolicy": "never"},
    "checked": {"optimisticConcurrencyControl": nullable(True)},
    "readonly": {},
    "paused": {},
}
# As variables, because a release ignores those that it does not know.
SETTINGS = {
    "LIFTBRIDGE_BUSY_POLLING": "false",
    "LIFTBRIDGE_CLUSTERING_MACHINE": "frozen",
    "LIFTBRIDGE_CLUSTERING_SESSION_TIMEOUT": "15s",
}
# What belongs to a running process, and the reserve of disk space, whose content has no meaning.
LEFT_OUT = ("lock", "nats", "reserve")


class Release:
    """Starts the servers and commands of a release, and writes its archives."""

    def __init__(self, version, commit, directory, s3):
        self.version = version
        self.directory = directory
        self.environment = released.environment(commit) | KEY | SETTINGS
        self._s3 = s3

    def has(self, first):
        """Whether this release has the features of the release `first`."""
        return frozen.is_since(self.version, first)

    def server(self, name, **config):
        server = Server(self.directory / name, frozen.CONFIG | config, environment=self.environment)
        server.grpc_port = 1
        return server

    def cluster(self, name, **config):
        servers = Servers(self.directory / name, 3, frozen.CONFIG | config)
        for port, server in enumerate(servers.all, start=2):
            server.grpc_port = port
            server.environment = self.environment | no_sync.preload() | no_sync.SWITCH
        return servers

    def command(self, server, *words):
        environment = os.environ | self.environment | self._s3.variables
        done = run_command(*map(str, words), "--server", server.address, environment=environment)
        assert done.status == 0, done

    def download(self, url, directory):
        """Copy the objects of a bucket to where `frozen.upload` looks for them."""
        for name, content in self._s3.objects(url).items():
            path = directory / "bucket" / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(content)

    def archive(self, name, directory, expected):
        """Archive the data directories, backup files and objects in a directory."""
        (directory / "expected.json").write_text(json.dumps(expected, indent=1, sort_keys=True))
        patterns = ("expected.json", "*.backup", "bucket", "data", "server?/data")
        target = frozen.ARCHIVES / self.version / f"{name}.tar.xz"
        target.parent.mkdir(exist_ok=True)
        with tempfile.TemporaryDirectory() as copy, tarfile.open(target, "w:xz") as archive:
            shutil.copytree(directory, copy, ignore=shutil.ignore_patterns(*LEFT_OUT), dirs_exist_ok=True)
            for path in (path for pattern in patterns for path in sorted(Path(copy).glob(pattern))):
                for file in filter(Path.is_file, path.rglob("*")):
                    self._hide_machine(file)
                archive.add(path, path.relative_to(copy))

    def _hide_machine(self, file):
        """Replace the boot id, so that the directory is from an earlier boot on this machine too."""
        content, status = file.read_bytes(), file.stat()
        if file.name in ("boot", "clock"):
            content = content.replace(boot_id().encode(), str(uuid.UUID(int=0)).encode())
            file.write_bytes(content)
            os.utime(file, ns=(status.st_atime_ns, status.st_mtime_ns))
        for text in boot_id()[:8], str(self.directory), self.environment["PYTHONPATH"]:
            assert text.encode() not in content, f"{file} contains {text}"


class Filler:
    """Stores the same streams on a single server and in a cluster, with each feature that a release has."""

    def __init__(self, release, server, servers=None):
        self._release = release
        self._server = server
        self._servers = servers
        self._api = server.api()
        self._operator = Operator(server)

    def leader(self, stream, partition=0):
        """Return stubs for the leader of a partition, because releases before 0.4.0 do not forward calls."""
        return self._api if self._servers is None else self._servers.leader_of(stream, partition).api()

    def create(self, name, **settings):
        if self._servers is not None:
            settings = {"replicationFactor": 3, "minIsr": {"value": 2}} | settings
        create(self._api, name, **settings)
        if self._servers is not None:
            for partition in range(settings.get("partitions", 1)):
                self._servers.wait_in_sync(name, settings["replicationFactor"], partition)

    def publish(self, stream, value, **fields):
        return publish(self._api, stream, value, ackPolicy=api_pb2.ALL, **fields)

    def fill(self):
        steps = (
            ("0.1.0", self._simple_streams),
            ("0.1.0", self._cursors_and_groups),
            # An edit raises the feature level of 0.2.0 from 2 to 3, so its cluster keeps the lower one.
            ("0.2.0" if self._servers is None else "0.3.0", self._edits),
            ("0.3.0", self._erased_message),
            ("0.3.0", self._queue),
            ("0.4.0", self._paused_queue),
            ("0.5.0", self._keyed_streams),
            ("0.6.0", self._ordered_queue_and_erased_key),
            ("0.8.0", self._skipped_message),
        )
        for first, step in steps:
            if self._release.has(first):
                step()

    def _simple_streams(self):
        for name, settings in SIMPLE_STREAMS.items():
            self.create(name, **settings)
            for number in range(MESSAGES):
                self.publish(
                    name,
                    b"%s %04d \0\xff" % (name.encode(), number) * 5,
                    key=b"key %d" % (number % 7),
                    headers={"number": b"%d" % number, "binary": b"\0\xff"},
                    partition=number % settings.get("partitions", 1),
                    expectedOffset=number if name == "checked" else -1,
                )
        for name in "compacted", "limited":
            until(lambda name=name: read_all(self.leader(name), name)[0].offset > 0)
        self._api.SetStreamReadonly(api_pb2.SetStreamReadonlyRequest(name="readonly", readonly=True))
        self.create("deleted")
        self.publish("deleted", b"deleted")
        self._api.DeleteStream(api_pb2.DeleteStreamRequest(name="deleted"))
        self.create("grown", partitions=2)
        self._operator.AddPartitions(stream="grown", partitions=4)
        for number in range(8):
            until(lambda number=number: self.publish("grown", b"%d" % number, partition=number % 4))

    def _cursors_and_groups(self):
        """The member of `billing` leaves, and that of `abandoned` only stops sending heartbeats."""
        for group in "billing", "abandoned":
            request = api_pb2.JoinConsumerGroupRequest(groupId=group, consumerId="old", streams=["plain"])
            self._api.JoinConsumerGroup(request)
        for first, cursor in enumerate(frozen.CURSORS, start=3):
            for partition in range(3):
                self._set_cursor(cursor, "plain", partition, first + partition)
        self._api.LeaveConsumerGroup(api_pb2.LeaveConsumerGroupRequest(groupId="billing", consumerId="old"))

    def _set_cursor(self, cursor, stream, partition, offset):
        request = api_pb2.SetCursorRequest(stream=stream, partition=partition, cursorId=cursor, offset=offset)
        self.leader("__cursors").SetCursor(request, timeout=TIMEOUT)

    def _edits(self):
        self.create("edited")
        for number in range(10):
            self.publish("edited", b"%d" % number)
        self._operator.PurgeStream(stream="edited", before_offset=4)
        self._operator.EditStream(stream="edited", settings=cluster_pb2.StreamSettings(compression="zstd"))
        self.publish("edited", b"after the edit")

    def _erased_message(self):
        self.create("numbered", moreSubjects=["more.*"], dedupWindow=nullable(CENTURY_MS))
        for number in range(6):
            self.publish("numbered", b"numbered %d" % number, headers={"Nats-Msg-Id": b"%d" % number})
        self._operator.DeleteMessages(stream="numbered", offsets=[2])

    def _queue(self):
        """One job is done, one dead, two waiting and one delayed."""
        self.create("jobs")
        for number in range(4):
            self.publish("jobs", b"job %d" % number)
        self.publish("jobs", b"job 4", headers={"Liftbridge-Delay": b"%d" % (CENTURY_MS // 1000)})
        with Worker(api := self.leader("jobs"), "jobs", 2) as worker:
            worker.jobs(2)
            worker.settle(done=[0], reject=fail(1, reason="ann-at-example"), credit=0)
            wait_figures(api, "jobs", dead_letters=1)
            worker.leave()

    def _paused_queue(self):
        self.create("held", natsPlain=nullable(True))
        self.publish("held", b"job")
        with Worker(self.leader("held"), "held", 0) as worker:
            worker.leave()
        call(self._api, "SetQueuePaused", stream="held", group="g", paused=True)

    def _keyed_streams(self):
        self.create("events", partitions=2, keyed=nullable(True), segmentMaxBytes=nullable(1024))
        for number in range(12):
            events = [{"value": b"%d begins" % number}, {"value": b"%d ends" % number}]
            request = {"stream": "events", "key": b"order %d" % (number % 4), "events": events}
            self._api.Append(api_pb2.AppendRequest(**request, ackPolicy=api_pb2.ALL), timeout=TIMEOUT)
        # With one replica, so that a test can move it to a server that has never had the erased message.
        alone = {"replicationFactor": 1, "minIsr": {"value": 1}}
        self.create("alone", keyed=nullable(True), dedupWindow=nullable(CENTURY_MS), **alone)
        self.publish("alone", b"erased", key=b"ann", headers={"Nats-Msg-Id": b"1"})
        self.publish("alone", b"newer", key=b"ann")
        self._operator.DeleteMessages(stream="alone", offsets=[0])

    def _ordered_queue_and_erased_key(self):
        self.create("ordered", natsCopies=nullable(False))
        for key in b"ann", b"bob", b"bob", b"bob":
            self.publish("ordered", b"of " + key, key=key)
        with Worker(self.leader("ordered"), "ordered", 2, ordered=True) as worker:
            worker.settle(done=worker.offsets(2), credit=0)
            worker.leave()
        self._operator.DeleteMessages(stream="ordered", key=b"ann")

    def _skipped_message(self):
        """The group `picky` has handled the first message of `lz4`, and skips the one at offset 3."""
        self._set_cursor("__group:picky", "lz4", 0, 0)
        self._operator.SkipMessage(group="picky", stream="lz4", offset=3)

    def contents(self):
        """Return what `frozen.stream_contents` and `frozen.cursor_contents` have to find later."""
        streams = {
            stream.name: [
                frozen.records(read_all(self.leader(stream.name, number), stream.name, number))
                for number in range(len(stream.partitions))
            ]
            for stream in metadata(self._api).streamMetadata
            if not stream.name.startswith("__")
        }
        return {"streams": streams, "cursors": frozen.cursor_contents(self.leader("__cursors"))}

    def pause(self):
        """Pause a stream. This comes last, because old releases resume a stream to read it."""
        self._api.PauseStream(api_pb2.PauseStreamRequest(name="paused"), timeout=TIMEOUT)


def freeze_backups(release, server, filler):
    directory, url = release.directory / "backups", "s3://bucket/all"
    directory.mkdir()
    if release.has("0.3.0"):
        release.command(server, "backup", "--all", "-o", url)
        filler.publish("plain", b"only in the second backup")
        release.command(server, "backup", "--all", "-o", url)
        release.download(url, directory)
    expected = filler.contents()
    release.command(server, "backup", *expected["streams"], "-o", directory / "all.backup")
    release.archive("backups", directory, expected)


def freeze_cluster(release, source):
    config = {"clustering.raft.snapshot.threshold": 10}  # the single server has only a journal
    if release.has("0.3.0"):
        config |= write_sources(release.directory / "sources.yaml", eu={"servers": [source.address]})
    with release.cluster("cluster", **config) as servers:
        servers.wait_in_sync("__cursors", 3)
        filler = Filler(release, servers[0], servers)
        filler.fill()
        if release.has("0.3.0"):
            mirror = {"stream": "mirror", "source": "eu", "source_stream": "jobs", "replication_factor": 3}
            Operator(servers[0]).CreateMirror(**mirror)
            wait_copied(servers[0], "mirror", 5)
        expected = filler.contents()
        filler.pause()
        stop_together(*servers.all, number=signal.SIGKILL)
        release.archive("crashed-cluster", release.directory / "cluster", expected)
        servers.start_together(*servers.all)
        for stream in expected["streams"].keys() - {"paused", "alone"}:
            for partition in range(len(expected["streams"][stream])):
                servers.leader_of(stream, partition)
                servers.wait_in_sync(stream, 3, partition)
        stop_together(*servers.all)
        release.archive("cluster", release.directory / "cluster", expected)


def store_searched_stream(filler):
    """Store segments that are large enough to get summaries of their keys when they are searched."""
    filler.create("searched", segmentMaxBytes=nullable(100_000))
    for number in range(60):
        filler.publish("searched", b"x" * 4000, key=b"rare" if number in (3, 30, 59) else b"%d" % number)


def store_only_in_write_ahead_log(server, filler):
    """Publish to many partitions at once, and return their segments as they were before the last messages.

    The server syncs some segments directly. Those are left out, because no power failure can shorten them.
    """
    filler.create("ahead", partitions=8)
    api = server.api()
    for number in range(6):
        time.sleep(1.2)  # each round gets a flush of its own
        (last,) = server.data_dir.glob("streams/*/7")
        segments = {path: path.read_bytes() for path in last.parent.glob("*/*.log")}
        values = [b"message %d of partition %d" % (number, each) for each in range(8)]
        requests = (
            api_pb2.PublishRequest(stream="ahead", partition=each, value=value, ackPolicy=api_pb2.ALL)
            for each, value in enumerate(values)
        )
        list(api.PublishAsync(requests, timeout=TIMEOUT))
    ring = (server.data_dir / "write-ahead").read_bytes()
    unsynced = {path: content for path, content in segments.items() if values[int(path.parent.name)] in ring}
    assert unsynced, "the write-ahead log has none of the last messages"
    return unsynced


def freeze_server_and_cluster(release):
    with release.server("server", **{"activity.stream.enabled": True}) as server:
        filler = Filler(release, server)
        filler.fill()
        if release.has("0.2.0"):
            freeze_backups(release, server, filler)
        freeze_cluster(release, server)
        store_searched_stream(filler)
        segments = store_only_in_write_ahead_log(server, filler) if release.has("0.8.0") else {}
        expected = filler.contents() | {"activity": frozen.records(read_all(server.api(), "__activity"))}
        filler.pause()
        server.kill()
    for path, content in segments.items():  # as after a power failure
        path.write_bytes(content)
    release.archive("server", server.directory, expected)


def freeze_held_upgrade(release):
    """Open the directory of the release before, and hold the upgrade."""
    previous = [each for each in frozen.versions() if not frozen.is_since(each, release.version)][-1]
    expected = frozen.unpack(previous, "server", release.directory / "held-upgrade")
    with release.server("held-upgrade") as server:
        Operator(server).HoldUpgrade()
        assert server.stop() == 0
    release.archive("held-upgrade", server.directory, expected)


def freeze_malformed_headers(release):
    """Later releases refuse or repair these headers."""
    with release.server("malformed-headers") as server:
        publish_entries(api := server.api(), create(api, "old", keyed=nullable(True)), ENTRIES)
        publish_entries(api, create(api, "valid"), VALID)
        release.command(server, "backup", "valid", "-o", server.directory / "valid.backup")
        assert server.stop() == 0
    release.archive("malformed-headers", server.directory, None)


def freeze_forgotten_erasures(release):
    """Erase more messages after a backup than this release remembers. Later ones remember all."""
    url = "s3://bucket/forgotten-erasures"
    with release.server("forgotten-erasures") as server:
        publish_many(api := server.api(), create(api, "people"), [b"purged", *[b"private"] * 2100, b"kept"])
        release.command(server, "backup", "people", "-o", url)
        for first in range(1, 2101, 700):
            Operator(server).DeleteMessages(stream="people", offsets=range(first, first + 700))
        Operator(server).PurgeStream(stream="people", before_offset=1)
        assert server.stop() == 0
    release.download(url, server.directory)
    release.archive("forgotten-erasures", server.directory, None)


def freeze_late_commits(release):
    """Back up before and after the last messages are committed. Later releases record that they were not."""
    directory, url = release.directory / "late-commits", "s3://bucket/late-commits"
    with release.cluster("uncommitted") as servers:
        since = time.time_ns()
        create(servers.any_api(), "audit", replicationFactor=3, minIsr={"value": 3})
        servers.wait_in_sync("audit", 3)
        leader = servers.leader_of("audit")
        follower = next(server for server in servers.all if server is not leader)
        publish_many(leader.api(), "audit", [b"a", b"b"], ackPolicy=api_pb2.ALL)
        assert follower.stop() == 0
        publish_many(leader.api(), "audit", [b"late", b"too"], ackPolicy=api_pb2.LEADER)
        period = {"since": since, "until": time.time_ns()}
        for _ in range(2):
            release.command(leader, "backup", "audit", "-o", url)
        follower.start()
        wait_copied(leader, "audit", 4)
        for _ in range(2):
            release.command(leader, "backup", "audit", "-o", url)
        times = {each.value.decode(): each.timestamp for each in read_all(leader.api(), "audit")}
    release.download(url, directory)
    release.archive("late-commits", directory, period | {"times": times})


# Data that only one release writes.
PECULIARITIES = {
    "0.6.0": [freeze_malformed_headers],
    "0.8.0": [freeze_forgotten_erasures, freeze_late_commits],
}


def isolate():
    """Move this process into namespaces with a neutral host name, where it may listen on the ports 1 to 4."""
    if "LIFTBRIDGE_FREEZE_ISOLATED" not in os.environ:
        os.environ["LIFTBRIDGE_FREEZE_ISOLATED"] = "1"
        os.execvp("unshare", ["unshare", "--map-root-user", "--net", "--uts", sys.executable, *sys.argv])
    socket.sethostname("frozen")
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)


def main():
    parser = argparse.ArgumentParser(description="Write the archives of a release.")
    parser.add_argument("version")
    parser.add_argument("commit")
    arguments = parser.parse_args()
    isolate()
    with tempfile.TemporaryDirectory() as directory, S3() as s3:
        release = Release(arguments.version, arguments.commit, Path(directory), s3)
        freeze_server_and_cluster(release)
        if release.has("0.4.0"):
            freeze_held_upgrade(release)
        for freeze in PECULIARITIES.get(release.version, ()):
            freeze(release)


if __name__ == "__main__":
    main()
