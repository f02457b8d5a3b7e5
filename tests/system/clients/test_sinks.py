"""The SQLite sink of docs/guides/consume.md and examples/go/sink store each event once and in order per key.

LIFTBRIDGE_TEST_SINK_EVENTS sets the number of events. `make test-long` uses a million.
"""

import os
import re
import sqlite3
import subprocess
import sys
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager

import client_builds
import pytest
from deploy_tools import program
from harness import Server
from ports import free_port
from proxies import NGINX, documented, fix_ports, running
from rounds import soak
from servers import SLOW_FAILOVER, Servers
from waiting import TIMEOUT, until

from liftbridge.client import AckPolicy, Outgoing, by_key, sync

EVENTS = int(os.environ.get("LIFTBRIDGE_TEST_SINK_EVENTS") or soak(24_000, 1_000_000))
KEYS = 1009
PARTITIONS = 12
CONFIG = {"cursors.stream.partitions": 1}

pytestmark = pytest.mark.timeout(client_builds.BUILD_SECONDS)


class SqliteSink:
    error = "the database refuses"

    def __init__(self, directory):
        self.directory = directory

    def command(self, address):
        guide = (client_builds.ROOT / "docs/guides/consume.md").read_text("utf-8")
        (code,) = re.findall(r"(?ms)^# sink\.py\n(.*?)^```", guide)
        return [sys.executable, "-c", code.replace("127.0.0.1:9292", address)]

    def _execute(self, statement, *values):
        with closing(sqlite3.connect(self.directory / "clicks.db", timeout=TIMEOUT)) as db, db:
            return db.execute(statement, values).fetchall()

    def count(self):
        return sum(offset for (offset,) in self._execute("SELECT next FROM offsets"))

    def rows(self):
        return self._execute("SELECT key, value FROM clicks ORDER BY rowid")

    def advance(self, offset):
        """Move the position of partition 0, as another member would."""
        self._execute("REPLACE INTO offsets VALUES (0, ?)", offset)

    @contextmanager
    def failing(self):
        """Fail each write after its data and before its offsets."""
        action = f"SELECT RAISE(ABORT, '{self.error}')"
        self._execute(f"CREATE TRIGGER fault BEFORE INSERT ON offsets BEGIN {action}; END")
        yield
        self._execute("DROP TRIGGER fault")


class GoSink:
    error = "is a directory"

    def __init__(self, directory):
        self.directory = directory
        self._program = client_builds.example("go") / "sink/sink"

    def command(self, address):
        return [self._program, address, "clicks", self.directory]

    def count(self):
        return sum(int(file.read_text().split()[0]) for file in self.directory.glob("*.position"))

    def rows(self):
        text = b"".join(file.read_bytes() for file in self.directory.glob("*.lines"))
        return [tuple(line.split()) for line in text.replace(b'"', b"").splitlines()]

    def advance(self, offset):
        file = self.directory / "0.position"
        file.write_text(f"{offset} {file.read_text().split()[1]}")

    @contextmanager
    def failing(self):
        """Fail each write to partition 0 after its data and before its position."""
        (self.directory / "0.new").mkdir()
        yield
        (self.directory / "0.new").rmdir()


class Members(ExitStack):
    """The processes of a sink, oldest first, with one file for their output."""

    def __init__(self, sink, address):
        super().__init__()
        self.processes = []
        self._sink = sink
        self._address = address
        self._output = sink.directory / "output"
        self.callback(lambda: print(self.output()))

    def output(self):
        return self._output.read_text()

    def add(self):
        with self._output.open("a") as file:
            command = self._sink.command(self._address)
            process = subprocess.Popen(command, cwd=self._sink.directory, stdout=file, stderr=file)
        self.processes.append(self.enter_context(process))
        self.callback(process.kill)

    def alive(self):
        return all(process.poll() is None for process in self.processes)

    def wait_stored(self, count):
        until(
            lambda: self._sink.count() >= count,
            2 * TIMEOUT,
            alive=self.alive,
            describe=lambda: f"{self._sink.count()} of {count} events are stored",
        )

    def stop(self):
        for process in self.processes:
            process.terminate()
        assert {process.wait(TIMEOUT) for process in self.processes} == {0}


@pytest.fixture(name="sink", params=[SqliteSink, GoSink])
def _sink(request, tmp_path):
    (tmp_path / "sink").mkdir()
    return request.param(tmp_path / "sink")


@pytest.fixture(name="cluster")
def _cluster(tmp_path):
    program("nginx")
    servers = Servers(tmp_path, 3, CONFIG | SLOW_FAILOVER)
    fix_ports(servers.all)
    with servers, running(documented(NGINX)[0], free_port(), servers.all, tmp_path / "proxy") as address:
        yield servers, address


def events(numbers):
    return [(b"key-%d" % (number % KEYS), b"%d" % number) for number in numbers]


def publish(client, numbers):
    with client.publisher("clicks", ack_policy=AckPolicy.ALL, partitioner=by_key) as publisher:
        for first in range(0, len(numbers), 500):
            publisher.send_batch(Outgoing(value, key) for key, value in events(numbers[first : first + 500]))


def shares(client):
    """Return how many partitions each member has."""
    group = client.cluster.groups().groups.get("sink")
    return [len(member.streams.get("clicks", ())) for member in group.members] if group else []


@pytest.mark.soak
def test_each_event_is_stored_once_and_in_order_under_faults(sink, cluster):
    servers, address = cluster
    steps = (range(EVENTS * step // 8, EVENTS * (step + 1) // 8) for step in range(8))

    @contextmanager
    def traffic():
        """Run a block once the sink has begun to store the next events, and then wait for the rest."""
        numbers = next(steps)
        # The last events follow the fault, however fast the sink is.
        tail = len(numbers) // 4
        publishing = pool.submit(publish, client, numbers[:-tail])
        members.wait_stored(numbers.start + 1)
        yield
        publishing.result()
        publish(client, numbers[-tail:])
        members.wait_stored(numbers.stop)

    def join():
        members.add()
        count = len(members.processes)
        until(lambda: shares(client) == [PARTITIONS // count] * count, alive=members.alive)

    with sync.connect(address) as client, ThreadPoolExecutor(1) as pool, Members(sink, address) as members:
        client.create_stream("clicks", partitions=PARTITIONS, replication_factor=3)
        join()
        with traffic():
            join()

        with sink.failing():
            publish(client, next(steps))
            assert [process.wait(TIMEOUT) for process in members.processes] == [1, 1]
        assert members.output().count(sink.error) >= 2
        members.processes.clear()
        join()
        join()  # while the group lags
        with traffic():
            join()
        for _ in range(2):
            with traffic():
                members.processes.pop(0).kill()
                join()
        assert "skipped" not in members.output()  # the sink's own check has hidden no overlap

        for server in servers.all:  # the coordinator, each leader, and the server of each call
            servers.wait_in_sync("__cursors", 3)
            for partition in range(PARTITIONS):
                servers.wait_in_sync("clicks", 3, partition)
            with traffic():
                server.kill()
            server.start()
        members.stop()

    stored = defaultdict(list)
    for key, value in sink.rows():
        stored[key].append(int(value))
    assert len(stored) == KEYS
    for number in range(KEYS):
        assert stored[b"key-%d" % number] == list(range(number, EVENTS, KEYS))


def test_member_skips_what_another_has_stored_and_leaves_on_sigterm(sink, tmp_path):
    with (
        Server(tmp_path / "server", CONFIG) as server,
        sync.connect(server.address) as client,
        Members(sink, server.address) as members,
    ):
        client.create_stream("clicks")
        members.add()
        until(lambda: shares(client), alive=members.alive)
        publish(client, range(2))
        members.wait_stored(2)
        sink.advance(5)
        publish(client, range(2, 7))
        members.wait_stored(7)
        members.stop()
        assert sink.rows() == events([0, 1, 5, 6])
        assert "skipped" in members.output()
        assert shares(client) == []
        assert client.fetch_cursor("__group:sink", "clicks", 0) >= 1
