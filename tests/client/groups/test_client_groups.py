"""Group members in separate processes: each message is handled once while members join, leave and die.

What "once" means is decided from what the members write down, in the order of time. For each partition:

- The offsets go up one by one from 0 to the end, whoever handled them: no gap, no repeat, no two owners at a
  time.
- A member that was killed is the only exception. Its successor may go back to what the victim had handled
  behind its last checkpoint, and no further: to the cursor that was stored when it died. From there on they
  go up again.
"""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import anyio
import pytest
from client_support import in_thread
from group_members import Handled, Member
from harness import Server
from rounds import soak

import liftbridge.client as lc
from liftbridge.proto import api_pb2

pytestmark = pytest.mark.quick

GROUP, STREAM, PARTITIONS = "workers", "orders", 4
MESSAGES = soak(6_000, 30_000)
BACKLOG = MESSAGES // 15  # published and not handled: what members always have to do
BLOCK, TRICKLE = 250, 10
SECONDS = 180.0


class Work:
    """Messages that are published while members handle them."""

    def __init__(self, publisher: lc.Publisher, members: list[Member]) -> None:
        self._publisher = publisher
        self._members = members
        self._handled: set[int] = set()
        self._futures: list[lc.PublishFuture] = []

    @property
    def published(self) -> int:
        return len(self._futures)

    def handled(self) -> int:
        """How many different messages were handled."""
        for member in self._members:
            member.read()
            self._handled |= member.values
            member.values.clear()
        return len(self._handled)

    async def until(self, goal: int, condition: Callable[[], Any] = lambda: True) -> None:
        """Publish up to `goal`, and then little by little until the condition holds."""
        while self.published < goal or not condition():
            if self.published - self.handled() >= BACKLOG:
                await anyio.sleep(0.01)
                continue
            size = min(BLOCK, goal - self.published) if self.published < goal else TRICKLE
            numbers = range(self.published, self.published + size)
            self._futures += await self._publisher.send_batch([b"%d" % number for number in numbers])
            await self._publisher.flush()
            if self.published >= goal:
                await anyio.sleep(0.01)

    async def all_handled(self) -> None:
        while self.handled() < self.published:
            await anyio.sleep(0.01)

    async def stored(self) -> dict[tuple[int, int], int]:
        """The number of the message at each partition and offset."""
        acks = [await future for future in self._futures]
        return {(ack.partition, ack.offset): number for number, ack in enumerate(acks) if ack is not None}


@pytest.fixture
def server(tmp_path, deployment):
    # No member expires, however long it is starved. tests/virtual has members that vanish without a trace.
    config = {"cursors.stream.partitions": 2, "groups.consumer.timeout": "1h"}
    with deployment(tmp_path / "server", config) as running:
        yield running
        assert "Traceback" not in running.log


@contextmanager
def members_of(server: Server, directory: Path) -> Iterator[tuple[list[Member], Callable[[], Member]]]:
    """The members, and a function that starts another one, alternately on Trio and asyncio."""
    members: list[Member] = []
    backends = itertools.cycle(["trio", "asyncio"])

    def start() -> Member:
        name = f"member-{len(members)}"
        environment = {"INSTANCE_FILE": str(directory / f"{name}.instance")}
        members.append(
            Member(
                server.address,
                directory,
                name,
                GROUP,
                STREAM,
                backend=next(backends),
                environment=environment,
            )
        )
        return members[-1]

    try:
        yield members, start
    finally:
        for member in members:
            member.close()


async def fetch_cursors(client: lc.Client) -> dict[int, int]:
    return {p: await client.fetch_cursor(f"__group:{GROUP}", STREAM, p) for p in range(PARTITIONS)}


def remove(server: Server, member: Member) -> None:
    """Remove a member from the group, as the coordinator does when its timeout has passed."""
    instance = Path(member.environment["INSTANCE_FILE"]).read_text()
    request = api_pb2.LeaveConsumerGroupRequest(groupId=GROUP, consumerId=member.name, instance=instance)
    server.api().LeaveConsumerGroup(request, timeout=SECONDS)


def check(
    members: list[Member], stored: dict[tuple[int, int], int], victim: Member, cursors: dict[int, int]
) -> None:
    """No gap, and no repeat but the ones that a kill allows."""
    found: dict[int, list[Handled]] = defaultdict(list)
    for record in sorted(record for member in members for record in member.read()):
        assert stored[record.partition, record.offset] == record.value
        found[record.partition].append(record)
    lengths = {p: sum(place == p for place, _ in stored) for p in range(PARTITIONS)}
    for partition, length in lengths.items():
        records = found[partition]
        assert records[0].offset == 0
        assert records[-1].offset == length - 1
        for before, after in itertools.pairwise(records):
            if after.offset == before.offset + 1:
                continue
            assert before.member == victim.name, (before, after)
            assert cursors[partition] < after.offset <= before.offset, (cursors, before, after)


@pytest.mark.timeout(SECONDS + 30)
@pytest.mark.soak
@pytest.mark.one_address
def test_each_message_is_handled_once_during_rebalances(server, tmp_path):
    async def scenario() -> None:
        with members_of(server, tmp_path) as (members, start):
            async with lc.connect(server.address) as client:
                await client.create_stream(STREAM, partitions=PARTITIONS)
                async with client.publisher(STREAM, partitioner=lc.RoundRobin()) as publisher:
                    work = Work(publisher, members)
                    first, second = start(), start()
                    await work.until(MESSAGES // 5, lambda: first.read() and second.read())
                    third = start()
                    await work.until(MESSAGES * 4 // 10, third.read)
                    await in_thread(second.leave)
                    await work.until(MESSAGES * 6 // 10)
                    await work.all_handled()  # by those who are left
                    await work.until(MESSAGES * 7 // 10)
                    await in_thread(first.kill)
                    cursors = await fetch_cursors(client)
                    await in_thread(remove, server, first)
                    await work.until(MESSAGES * 8 // 10)
                    await work.all_handled()
                    assert third.partitions == set(range(PARTITIONS))
                    fourth = start()
                    await work.until(MESSAGES - BACKLOG // 2, fourth.read)
                    await work.all_handled()
                    for member in (third, fourth):
                        await in_thread(member.leave)
                    # With the last member the group is gone; the next one goes on by its cursors.
                    await work.until(work.published + BACKLOG // 2)
                    last = start()
                    await work.all_handled()
                    await in_thread(last.leave)
                    assert last.partitions == set(range(PARTITIONS))
                stored = await work.stored()
            assert len(stored) >= MESSAGES
            check(members, stored, first, cursors)

    async def main() -> None:
        with anyio.fail_after(SECONDS):
            await scenario()

    anyio.run(main, backend="trio")
