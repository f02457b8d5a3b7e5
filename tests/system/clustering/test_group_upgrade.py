"""Consumer groups during a rolling upgrade: servers and members of a released version beside those of today.

- Every message is handled, and none again once its position was stored.
- A member that was killed gets its place back under its own name, also in a mixed cluster.
"""

from __future__ import annotations

import itertools
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from pathlib import Path

import grpc
import pytest
import released
from calls import TIMEOUT, create, publish_many
from group_members import Handled, Member
from harness import Api
from operating import Operator
from rounds import soak
from servers import Servers, described, until

from liftbridge.client import NotFoundError, RpcError, sync
from liftbridge.proto import api_pb2

GROUP, STREAM, PARTITIONS = "workers", "orders", soak(3, 6)
EACH = soak(5, 20)  # messages for each partition in each state of the cluster
FEED_INTERVAL = soak(0.3, 0.05)


class Work:
    """Members of one group, and the messages that they have to handle."""

    def __init__(self, servers: Servers, directory: Path) -> None:
        self._servers = servers
        self._directory = directory
        self._numbers = itertools.count()
        self._runs: list[Member] = []
        self._cursors: Api | None = None
        self._settled: list[tuple[int, dict[int, int]]] = []

    def __enter__(self) -> Work:
        return self

    def __exit__(self, *args: object) -> None:
        for member in self._runs:
            member.close()

    def start(self, name: str, environment: dict[str, str]) -> Member:
        """Start a member, or start it again."""
        directory = self._directory / f"run{len(self._runs)}"
        directory.mkdir()
        address = next(self._servers.running()).address
        self._runs.append(Member(address, directory, name, GROUP, STREAM, environment=environment))
        return self._runs[-1]

    def restart(self, *members: Member) -> list[Member]:
        """Kill members and start them until they are members again, as a service manager does."""
        for member in members:
            member.kill()
        running = list(members)

        def start_exited() -> list[Member]:
            running[:] = [
                each if each.process.poll() is None else self.start(each.name, each.environment)
                for each in running
            ]
            return running

        self.feed(start_exited)
        return running

    def feed(self, members: Callable[[], Sequence[Member]]) -> None:
        """Publish until each of these members has handled a message."""

        def all_have_handled() -> bool:
            current = members()
            self.publish(1)
            time.sleep(FEED_INTERVAL)
            return all(member.read() for member in current)

        until(all_have_handled, 2 * TIMEOUT)  # includes the timeout of a killed member

    def publish(self, count: int) -> None:
        """Publish to every partition."""
        for partition in range(PARTITIONS):
            values = [b"%d" % next(self._numbers) for _ in range(count)]
            until(lambda partition=partition, values=values: self._publish(partition, values))

    def _publish(self, partition: int, values: list[bytes]) -> Sequence[object]:
        return publish_many(
            self._servers.any_api(), STREAM, values, partition=partition, ackPolicy=api_pb2.ALL
        )

    def settle(self) -> None:
        """Publish, and wait until everything is handled and its positions are stored."""
        self.publish(EACH)
        ends = {
            number: described(self._servers.leader_of(STREAM, number).api(), STREAM, number).newestOffset
            for number in range(PARTITIONS)
        }
        for number, end in ends.items():
            until(lambda number=number, end=end: self._position(number) == end)
        newest = max(record.time for record in self.records())
        self._settled.append((newest, ends))

    def _position(self, partition: int) -> int:
        request = api_pb2.FetchCursorRequest(stream=STREAM, partition=partition, cursorId=f"__group:{GROUP}")
        if self._cursors is None:
            self._cursors = self._servers.leader_of("__cursors").api()
        try:
            return self._cursors.FetchCursor(request, timeout=TIMEOUT).offset
        except grpc.RpcError:
            self._cursors = None  # released servers do not forward the call to a new leader
            raise

    def records(self) -> list[Handled]:
        """What all members have handled, in the order of time."""
        return sorted(record for member in self._runs for record in member.read())

    def check(self) -> None:
        """No message was left out, and no stored position was lost."""
        found: dict[int, list[Handled]] = defaultdict(list)
        for record in self.records():
            found[record.partition].append(record)
        for partition, records in found.items():
            following = 0
            for record in records:
                assert record.offset <= following, (following, record)
                following = max(following, record.offset + 1)
                stored = [ends[partition] for moment, ends in self._settled if moment < record.time]
                assert record.offset > max(stored, default=-1), (stored, record)
            assert following == self._settled[-1][1][partition] + 1


@pytest.mark.long
@pytest.mark.soak
@pytest.mark.timeout(900)  # the released version may have to be built first
def test_groups_continue_through_a_rolling_upgrade(tmp_path):
    before = released.environment()
    servers = Servers(tmp_path, 3, {"cursors.stream.partitions": 1})
    for server in servers.all:
        server.environment = before
    with servers, Work(servers, tmp_path) as work:
        create(servers.any_api(), STREAM, partitions=PARTITIONS, replicationFactor=3)
        old, new = work.start("old", before), work.start("new", {})
        work.feed(lambda: [old, new])
        work.settle()
        servers.wait_in_sync("__cursors", 3)  # it gets replicas only after the servers have joined
        for server in servers.all:
            assert server.stop() == 0
            work.settle()
            server.environment = {}
            server.start()
            until(lambda: len(described(servers.any_api(), STREAM).isr) == 3)
            work.publish(EACH)
            # Each restart waits for the timeout of a member. A short run has one, in a mixed cluster.
            if soak(False, True):
                work.settle()
                (new,), (old,) = work.restart(new), work.restart(old)
                work.settle()
            elif server is servers[1]:
                new, old = work.restart(new, old)
                work.settle()
        # After the upgrade, a member takes its place again at the first attempt.
        Operator(servers[0]).FinishUpgrade()
        new.kill()
        again = work.start("new", {})
        work.feed(lambda: [again])
        work.settle()
        work.check()
        again.leave()
        old.leave()


@pytest.mark.long
@pytest.mark.timeout(900)  # the released version may have to be built first
def test_patterns_wait_for_the_end_of_the_upgrade_and_leave_a_rollback_possible(tmp_path):
    before = released.environment()

    def read(entry):
        with (
            sync.connect(server.address) as client,
            client.consumer(GROUP, streams=[entry], start="earliest") as consumer,
        ):
            values = [message.value for message in consumer.batch()]
            consumer.checkpoint()
            return values

    def restart(environment):
        assert server.stop() == 0
        server.environment = environment
        server.start()

    servers = Servers(tmp_path, 1, {"cursors.stream.partitions": 1})
    server = servers[0]
    server.environment = before
    with servers:
        publish_many(server.api(), create(server.api(), "orders.eu"), [b"first"])
        with pytest.raises(NotFoundError):
            read("orders.*")
        restart({})
        with pytest.raises(RpcError, match=r"cannot read the pattern .* yet"):
            read("orders.*")
        restart(before)
        assert read("orders.eu") == [b"first"]
        restart({})
        Operator(server).FinishUpgrade()
        publish_many(server.api(), "orders.eu", [b"second"])
        assert read("orders.*") == [b"second"]
