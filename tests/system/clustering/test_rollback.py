"""Three servers are upgraded under load and go back to each released version, at each stage of the upgrade.

`make test-all` runs one combination, and `make test-long` all of them.
"""

from __future__ import annotations

import contextlib
import itertools
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest
import released
from batch_calls import BY_KEY, batch, publish_batch, results
from calls import create, read_all
from operating import Operator
from rounds import soak
from servers import Servers, described, messages, until

from liftbridge.client import AckPolicy, LiftbridgeError, sync

STAGES = ("midway", "upgraded", "finished")
SIGNALS = {"stop": signal.SIGTERM, "kill": signal.SIGKILL}
COMBINATIONS = [
    (version, stage, how)
    for version, stage, how in itertools.product(released.RELEASES, STAGES, SIGNALS)
    if stage != "finished" or version in released.LOWER_LEVEL
]
REPRESENTATIVE = [
    ("0.7.0", "upgraded", "kill"),
    pytest.param("0.6.0", "upgraded", "kill", marks=pytest.mark.long),
    pytest.param("0.5.0", "upgraded", "kill", marks=pytest.mark.long),
    pytest.param("0.4.0", "upgraded", "kill", marks=pytest.mark.long),
    pytest.param("0.2.0", "upgraded", "kill", marks=pytest.mark.long),
    pytest.param("0.7.0", "finished", "kill", marks=pytest.mark.long),
]
MORE = soak(3, 30)  # messages that have to be acked in each stream before the next step
PARTITIONS = 3
KEYS = [b"key %d" % number for number in range(8)]


class Load:
    """A Python client per stream that publishes with ids and, where servers take them, producer numbers."""

    def __init__(self, servers):
        self.acked = {}  # by stream, the values by offset
        self._servers = servers
        self._threads = []
        self._over = threading.Event()

    def add(self, stream):
        create(self._servers.any_api(), stream, replicationFactor=3)
        self.acked[stream] = {}
        self._threads.append(threading.Thread(target=self._publish, args=(stream,)))
        self._threads[-1].start()

    def _publish(self, stream):
        with sync.connect(*(server.address for server in self._servers.all)) as client:
            for number in itertools.count():
                if self._over.wait(soak(0.1, 0.005)):
                    return
                value = b"%d" % number
                headers = {"Nats-Msg-Id": value}
                with contextlib.suppress(LiftbridgeError):  # servers stop all the time
                    ack = client.publish(stream, value, headers=headers, ack_policy=AckPolicy.ALL, timeout=1)
                    # A second ack for an offset means that the first message was lost.
                    self.acked[stream].setdefault(ack.offset, []).append(value)

    def wait(self):
        """Wait until more messages are acked, and all replicas are in sync."""
        wanted = {stream: len(acked) + MORE for stream, acked in self.acked.items()}
        until(lambda: all(len(self.acked[stream]) >= count for stream, count in wanted.items()))
        until(lambda: all(len(described(self._servers.any_api(), stream).isr) == 3 for stream in wanted))

    def check(self):
        """Every replica serves every acked message."""
        self.wait()
        for stream, server in itertools.product(self.acked, self._servers.all):
            acked = dict(self.acked[stream])
            stored = until(
                lambda: messages(server.api(), stream, max(acked) + 1, readISRReplica=True)  # noqa: B023
            )
            assert {offset: [stored[offset].value] for offset in acked} == acked, (stream, server.server_id)

    def close(self):
        self._over.set()
        for thread in self._threads:
            thread.join()


class StubPublisher:
    """Publishes batches by key through each server in turn, with only the generated stubs.

    It never resends and sets no ids, so any duplicate is the fault of the servers.
    """

    def __init__(self, servers, stream):
        self.acked = {}  # the partition and the offset of each value
        self._acked_through = set()
        self._servers = servers
        self._stream = stream
        self._over = threading.Event()
        self._pool = ThreadPoolExecutor(1)
        self._running = self._pool.submit(self._run)

    def _run(self):
        for number, server in enumerate(itertools.cycle(self._servers.all)):
            if self._over.wait(soak(0.1, 0.005)):
                return
            entries = [{"key": key, "value": b"%06d %s" % (number, key)} for key in KEYS]
            request = batch(self._stream, entries, partition=BY_KEY, ackPolicy="ALL")
            with contextlib.suppress(grpc.RpcError), self._servers.client(server) as api:
                for response in api.PublishBatches(iter([request]), timeout=3):
                    for index, offset in enumerate(response.offsets):
                        if offset >= 0:
                            self.acked[entries[index]["value"]] = (response.partitions[index], offset)
                    if response.offsets and not response.refusals:
                        self._acked_through.add(server.server_id)

    def wait(self):
        """Wait until all replicas are in sync, and each server has acked another whole batch."""
        for partition in range(PARTITIONS):
            self._servers.wait_in_sync(self._stream, 3, partition)
        self._acked_through.clear()
        until(lambda: len(self._acked_through) == 3)

    def close(self):
        self._over.set()
        self._pool.shutdown()
        self._running.result()


def stop(servers, how):
    for server in servers:
        server.process.send_signal(SIGNALS[how])
    for server in servers:
        assert server.wait_end() == (0 if how == "stop" else -signal.SIGKILL)


def start(servers, environment):
    for server in servers:
        server.environment = environment
        server.spawn()
    for server in servers:
        server.wait_up()


@pytest.mark.soak
@pytest.mark.timeout(900)  # the released version may have to be built first
@pytest.mark.parametrize(("version", "stage", "how"), soak(REPRESENTATIVE, COMBINATIONS))
def test_rollback_loses_no_acked_message(tmp_path, version, stage, how):
    old = released.environment(released.RELEASES[version])
    servers = Servers(tmp_path, 3, {"cursors.stream.partitions": 1, "clustering.min.insync.replicas": 2})
    for server in servers.all:
        server.environment = old
    upgraded = servers.all[:2] if stage == "midway" else servers.all
    with servers, contextlib.closing(Load(servers)) as load:
        load.add("before")
        for server in upgraded:
            load.wait()
            stop([server], "stop")
            start([server], {})
        if stage == "finished":
            Operator(servers[0]).FinishUpgrade()
        # Ordinary traffic.
        load.add("after")
        load.wait()
        with sync.connect(servers[0].address) as client:
            client.create_stream("deleted")
            client.delete_stream("deleted")
            with client.consumer("group", streams=["before"], start="earliest") as consumer:
                next(consumer)
        status = Operator(servers[0]).Status().upgrade
        is_open = stage != "finished" and version in released.LOWER_LEVEL
        assert status.rollback_version == (version if is_open else "")

        if stage == "finished":
            stop(upgraded, how)
            for server in upgraded:
                released.assert_refuses(server, version)
        else:
            # A planned rollback takes one server at a time. A crash takes all.
            for group in [[server] for server in upgraded] if how == "stop" else [upgraded]:
                load.wait()
                stop(group, how)
                start(group, old)
            load.check()
            stop(servers.all, how)

        start(servers.all, {})
        Operator(servers[0]).FinishUpgrade()
        load.check()
        if version >= "0.4.0":  # earlier releases have no format version that shows a rollback
            assert not any("manifest" in server.log or "is damaged" in server.log for server in servers.all)
        assert not [line for server in servers.all for line in server.lines if "damage" in line]


def publish_numbered(server, stream):
    entries = [{"key": key, "value": key} for key in KEYS]
    return publish_batch(server.api(), stream, entries, partition=BY_KEY, ackPolicy="ALL", producer=7)


@pytest.mark.timeout(900)
def test_stub_publisher_continues_and_numbers_by_key_wait_for_the_finish(tmp_path):
    def restart_each(environment, how):
        for server in servers.all:
            stop([server], how)
            start([server], environment)
            publisher.wait()
            response = publish_numbered(server, stream)
            assert results(response) == ["BAD_REQUEST"] * len(KEYS)
            advice = "use the header Nats-Msg-Id" if environment else "`liftbridge cluster upgrade finish`"
            assert advice in response.refusals[0].error.message

    old = released.environment(released.RELEASES["0.6.0"])
    servers = Servers(tmp_path, 3, {"clustering.min.insync.replicas": 2})
    for server in servers.all:
        server.environment = old
    with servers:
        stream = create(servers.any_api(), partitions=PARTITIONS, replicationFactor=3)
        with contextlib.closing(StubPublisher(servers, stream)) as publisher:
            publisher.wait()
            restart_each({}, "stop")
            assert Operator(servers[0]).Status().upgrade.rollback_version == "0.6.0"
            restart_each(old, "kill")
            restart_each({}, "stop")
            Operator(servers[0]).FinishUpgrade()
            for operator in map(Operator, servers.all):
                until(lambda operator=operator: operator.Status().upgrade.finished)
            publisher.wait()
            numbered = [results(publish_numbered(server, stream)) for server in servers.all]
        logs = [read_all(servers.any_api(), stream, partition) for partition in range(PARTITIONS)]
    places = {each.value: (each.partition, each.offset) for log in logs for each in log}
    assert len(places) == sum(map(len, logs)), "a message is stored twice"
    assert publisher.acked.items() <= places.items()
    assert numbered == [[places[key][1] for key in KEYS]] * 3
