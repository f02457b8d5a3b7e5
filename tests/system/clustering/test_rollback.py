"""Three servers are upgraded under load and go back to the previous release, at each stage.

`make test-all` runs a few combinations, and `make test-long` all of them.
"""

from __future__ import annotations

import contextlib
import itertools
import queue
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest
import released
from batch_calls import BY_KEY, batch, publish_batch, results
from calls import NatsClient, create, read_all
from operating import Operator
from rounds import soak
from servers import NO_FAILOVER, Servers, described, messages, until

from liftbridge.client import AckPolicy, LiftbridgeError, sync
from liftbridge.proto import api_pb2

STAGES = ("midway", "upgraded", "finished")
SIGNALS = {"stop": signal.SIGTERM, "kill": signal.SIGKILL}
COMBINATIONS = list(itertools.product(STAGES, SIGNALS))
REPRESENTATIVE = [
    ("upgraded", "kill"),
    pytest.param("midway", "stop", marks=pytest.mark.exhaustive),
    pytest.param("finished", "kill", marks=pytest.mark.exhaustive),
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


class NatsReceivers:
    """A NATS subscriber and a second stream on the subject of a stream."""

    def __init__(self, servers, nats, stream):
        self._servers = servers
        self._second = create(servers.any_api(), "second", subject=stream, replicationFactor=3)
        servers.wait_in_sync(self._second, 3)
        self._arrived = nats.subscribe(stream)

    def check(self, acked):
        """Both get every message that has been acked."""
        values = {value for (value,) in list(acked.values())}
        until(
            lambda: values
            <= {
                api_pb2.Message.FromString(each.data[each.data[5] :]).value
                for each in list(self._arrived.queue)
            }
        )
        until(lambda: values <= {each.value for each in read_all(self._servers.any_api(), self._second)})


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


class SlowStubMember:
    """A member with the default settings and only the generated stubs, which uses each server in turn."""

    def __init__(self, servers, stream):
        self.handled = []  # the partition, the offset and the value of each record
        self.seconds_per_record = 0.2
        self._servers = servers
        self._open = {"groupId": "slow", "consumerId": "only", "streams": [stream]}
        self._over = threading.Event()
        self._pool = ThreadPoolExecutor(1)
        self._running = self._pool.submit(self._run)

    def _run(self):
        for server in itertools.cycle(self._servers.all):
            if self._over.wait(0.1):
                return
            requests = queue.SimpleQueue()
            requests.put(api_pb2.ConsumeRequest(open=self._open))
            with contextlib.suppress(grpc.RpcError), self._servers.client(server) as api:
                for response in api.Consume(iter(requests.get, None)):
                    for record in response.records:
                        self._over.wait(self.seconds_per_record)
                        self.handled.append((response.partition, record.offset, record.value))
                    if self._over.is_set():
                        break
                    requests.put(api_pb2.ConsumeRequest(commit=response.id))
            requests.put(None)

    def wait(self):
        count = len(self.handled)
        until(lambda: len(self.handled) >= count + 3, 120)  # a killed server's member may have to time out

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
@pytest.mark.parametrize(("stage", "how"), soak(REPRESENTATIVE, COMBINATIONS))
def test_rollback_loses_no_acked_message(tmp_path, stage, how):
    old = released.environment()
    # A failover to the released version would drop the copies that are owed.
    config = {"cursors.stream.partitions": 1, "clustering.min.insync.replicas": 2} | NO_FAILOVER
    servers = Servers(tmp_path, 3, config)
    for server in servers.all:
        server.environment = old
    upgraded = servers.all[:2] if stage == "midway" else servers.all
    with servers, NatsClient(servers.nats_url()) as nats, contextlib.closing(Load(servers)) as load:
        receivers = NatsReceivers(servers, nats, "before")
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
        assert status.rollback_version == ("" if stage == "finished" else released.VERSION)
        receivers.check(load.acked["before"])

        if stage == "finished":
            stop(upgraded, how)
            for server in upgraded:
                released.assert_refuses(server)
        else:
            # A planned rollback takes one server at a time. A crash takes all.
            for group in [[server] for server in upgraded] if how == "stop" else [upgraded]:
                load.wait()
                stop(group, how)
                start(group, old)
            load.check()
            if how == "stop":
                receivers.check(load.acked["before"])
            stop(servers.all, how)

        start(servers.all, {})
        Operator(servers[0]).FinishUpgrade()
        load.check()
        assert not any("manifest" in server.log or "is damaged" in server.log for server in servers.all)
        assert not [line for server in servers.all for line in server.lines if "damage" in line]


def publish_numbered(server, stream):
    entries = [{"key": key, "value": key} for key in KEYS]
    return publish_batch(server.api(), stream, entries, partition=BY_KEY, ackPolicy="ALL", producer=7)


@pytest.mark.timeout(900)
def test_stub_publisher_continues_and_numbers_by_key_survive_each_restart(tmp_path):
    def restart_each(environment, how):
        for server in servers.all:
            stop([server], how)
            start([server], environment)
            publisher.wait()
            numbered.append(results(publish_numbered(server, stream)))

    numbered = []
    old = released.environment()
    servers = Servers(tmp_path, 3, {"clustering.min.insync.replicas": 2})
    for server in servers.all:
        server.environment = old
    with servers:
        stream = create(servers.any_api(), partitions=PARTITIONS, replicationFactor=3)
        with contextlib.closing(StubPublisher(servers, stream)) as publisher:
            publisher.wait()
            restart_each({}, "stop")
            assert Operator(servers[0]).Status().upgrade.rollback_version == released.VERSION
            restart_each(old, "kill")
            restart_each({}, "stop")
            Operator(servers[0]).FinishUpgrade()
            for operator in map(Operator, servers.all):
                until(lambda operator=operator: operator.Status().upgrade.finished)
            publisher.wait()
            numbered += [results(publish_numbered(server, stream)) for server in servers.all]
        logs = [read_all(servers.any_api(), stream, partition) for partition in range(PARTITIONS)]
    places = {each.value: (each.partition, each.offset) for log in logs for each in log}
    assert len(places) == sum(map(len, logs)), "a message is stored twice"
    assert publisher.acked.items() <= places.items()
    assert numbered == [[places[key][1] for key in KEYS]] * 12


@pytest.mark.long
@pytest.mark.timeout(900)
def test_stub_publisher_and_slow_member_lose_nothing_in_an_upgrade_and_its_rollback(tmp_path):
    old = released.environment()
    servers = Servers(tmp_path, 3, {"cursors.stream.partitions": 1, "clustering.min.insync.replicas": 2})
    for server in servers.all:
        server.environment = old
    with servers:
        stream = create(servers.any_api(), partitions=PARTITIONS, replicationFactor=3)
        servers.wait_in_sync("__cursors", 3)
        with contextlib.closing(SlowStubMember(servers, stream)) as member:
            with contextlib.closing(StubPublisher(servers, stream)) as publisher:
                for environment, server in itertools.product(({}, old, {}), servers.all):
                    publisher.wait()
                    member.wait()
                    servers.wait_in_sync("__cursors", 3)
                    stop([server], "stop")
                    start([server], environment)
                Operator(servers[0]).FinishUpgrade()
                publisher.wait()
            logs = [read_all(servers.any_api(), stream, partition) for partition in range(PARTITIONS)]
            stored = {(each.partition, each.offset, each.value) for log in logs for each in log}
            assert len(member.handled) < len(stored), "the member has had no backlog"
            member.seconds_per_record = 0
            until(lambda: set(member.handled) == stored, 120)
    assert {(*place, value) for value, place in publisher.acked.items()} <= stored
    assert len({value for *_, value in stored}) == len(stored), "a message is stored twice"
    first_handlings = list(dict.fromkeys(member.handled))
    for partition in range(PARTITIONS):
        offsets = [offset for number, offset, _ in first_handlings if number == partition]
        assert offsets == sorted(offsets)
