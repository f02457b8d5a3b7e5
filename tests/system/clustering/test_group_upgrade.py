"""Consumer groups during a rolling upgrade: servers and members of a released version beside those of today.

- Every message is handled, and none again once its position was stored.
- A member that was killed gets its place back under its own name, also in a mixed cluster.
"""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path

import pytest
import released
from calls import TIMEOUT, create, publish_many
from group_members import Handled, Member
from operating import Operator
from rounds import soak
from servers import Servers, described, until

from liftbridge.proto import api_pb2

GROUP, STREAM, PARTITIONS = "workers", "orders", 6
EACH = 20  # messages for each partition in each state of the cluster


class Work:
    """Members of one group, and the messages that they have to handle."""

    def __init__(self, servers: Servers, directory: Path) -> None:
        self._servers = servers
        self._directory = directory
        self._numbers = itertools.count()
        self._runs: list[Member] = []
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

    def restart(self, member: Member, environment: dict[str, str]) -> Member:
        """Kill a member and start it until it is one again, as a service manager does."""
        member.kill()
        again = self.start(member.name, environment)

        def is_back() -> bool:
            nonlocal again
            self.publish(1)
            if again.process.poll() is not None:
                again = self.start(member.name, environment)
            return bool(again.read())

        until(is_back)
        return again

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
        until(lambda: all(self._position(number) == end for number, end in ends.items()))
        newest = max(record.time for record in self.records())
        self._settled.append((newest, ends))

    def _position(self, partition: int) -> int:
        request = api_pb2.FetchCursorRequest(stream=STREAM, partition=partition, cursorId=f"__group:{GROUP}")
        leader = self._servers.leader_of("__cursors")
        return leader.api().FetchCursor(request, timeout=TIMEOUT).offset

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
                stored = [ends[partition] for time, ends in self._settled if time < record.time]
                assert record.offset > max(stored, default=-1), (stored, record)
            assert following == self._settled[-1][1][partition] + 1


@pytest.mark.soak
@pytest.mark.timeout(900)  # the released version may have to be built first
def test_groups_continue_through_a_rolling_upgrade(tmp_path):
    before = released.environment()
    servers = Servers(tmp_path, 3, {"groups.consumer.timeout": "5s", "cursors.stream.partitions": 1})
    for server in servers.all:
        server.environment = before
    with servers, Work(servers, tmp_path) as work:
        create(servers.any_api(), STREAM, partitions=PARTITIONS, replicationFactor=3)
        old, new = work.start("old", before), work.start("new", {})
        until(lambda: work.publish(1) or (old.read() and new.read()))
        work.settle()
        for server in servers.all:
            assert server.stop() == 0
            work.settle()
            server.environment = {}
            server.start()
            until(lambda: len(described(servers.any_api(), STREAM).isr) == 3)
            work.settle()
            # Each restart waits for the timeout of a member. A short run has them in a mixed cluster only.
            if server in soak([servers[1]], servers.all):
                new = work.restart(new, {})
                old = work.restart(old, before)
                work.settle()
        # After the upgrade, a member takes its place again at the first attempt.
        Operator(servers[0]).FinishUpgrade()
        new.kill()
        again = work.start("new", {})
        until(lambda: work.publish(1) or again.read())
        work.settle()
        work.check()
        again.leave()
        old.leave()
