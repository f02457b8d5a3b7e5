"""A lagging consumer group whose members come and go while servers fail. `search.py groups` runs many seeds.

Two running members never handle one partition at once or in turns, no stored position passes an unhandled
message, and all messages are handled in the end.
"""

import itertools
from contextlib import suppress

import pytest
import trio
from virtual_cluster.faults import (
    DISK_FAULTS,
    FAULTS,
    NETWORK_FAULTS,
    OTHER_FAULTS,
    PROCESS_FAULTS,
    let_time_pass,
)
from virtual_cluster.group_ledger import GroupLedger
from virtual_cluster.group_members import GROUP, KINDS, MESSAGES
from virtual_cluster.scenarios import scenario
from virtual_cluster.steps import STREAM, until, wait_healthy
from virtual_cluster.world import world

from liftbridge.client import AckPolicy, RpcError
from liftbridge.protocol.names import GROUP_CURSORS

PARTITIONS = 5
MAX_MEMBERS = 5
FINISH_SECONDS = 90  # longer than the timeouts of a handover and of a member together


class Group:
    def __init__(self, cluster, kinds):
        self.ledger = GroupLedger(PARTITIONS)
        self._cluster = cluster
        self._kinds = itertools.cycle(world.choices.sample(kinds, len(kinds)))
        self._numbers = itertools.count(1)
        self._members = []
        self._positions = [-1] * PARTITIONS

    def _start(self, program, name):
        world.log(f"member {name}: join")
        self._members.append(program(self._cluster, self.ledger, name))
        self._cluster.tasks.start_soon(self._members[-1].run)

    def _add_member(self):
        kind = next(self._kinds)
        self._start(KINDS[kind], f"{kind}{next(self._numbers)}")

    def _disturb_member(self):
        member = world.choices.choice(self._members)
        (action,) = world.choices.choices(("leave", "fail", "kill", "freeze"), (3, 4, 1, 1))
        world.log(f"member {member.name}: {action}")
        getattr(member, action)()
        if action != "fail":
            self._members.remove(member)
        # A frozen member may have a join pending, which would replace a successor with the same id.
        if action == "kill" and world.choices.random() < 0.5:
            self._start(type(member), member.name)

    async def change_members(self):
        while True:
            if len(self._members) < world.choices.randint(2, MAX_MEMBERS):
                self._add_member()
            else:
                self._disturb_member()
            await trio.sleep(world.choices.choice((0.02, 1, 4, 8)) * world.choices.random())

    async def watch_positions(self):
        async with self._cluster.client() as client:
            for partition in itertools.cycle(range(PARTITIONS)):
                with suppress(RpcError):
                    position = await client.fetch_cursor(GROUP_CURSORS + GROUP, STREAM, partition, timeout=2)
                    self.ledger.check_position(partition, position)
                    self._positions[partition] = position
                await trio.sleep(0.2)

    async def finish(self):
        ledger = self.ledger
        world.log(f"the members catch up from {ledger.first_unhandled}")
        for member in self._members:
            member.seconds_per_message = 0
        with trio.move_on_after(FINISH_SECONDS):
            await until(lambda: ledger.findings or set(self._positions) == {MESSAGES - 1})
        world.log(str(dict(ledger.counts)))
        assert not ledger.findings, ledger.findings[0]
        assert set(ledger.first_unhandled) == {MESSAGES}, f"the group stops at {ledger.first_unhandled}"
        assert set(self._positions) == {MESSAGES - 1}, f"the stored positions stay at {self._positions}"


async def fill_stream(cluster):
    """A partition needs several responses, so the read-ahead of a slow member is always full."""
    async with cluster.client() as client:
        await client.create_stream(STREAM, partitions=PARTITIONS, replication_factor=3)
        async with client.publisher(STREAM, ack_policy=AckPolicy.ALL) as publisher:
            for partition, _ in itertools.product(range(PARTITIONS), range(MESSAGES)):
                await publisher.send(bytes(500), partition=partition)


async def cause_faults(cluster):
    names = [*PROCESS_FAULTS, *PROCESS_FAULTS, *NETWORK_FAULTS, *DISK_FAULTS, *OTHER_FAULTS]
    servers = world.choices.sample(cluster.names, world.choices.choice((1, 1, 2)))
    faults = {server: world.choices.choice(names) for server in servers}
    for server, name in faults.items():
        world.log(f"fault {name} of {server}")
        FAULTS[name].begin(cluster, server)
        await let_time_pass()
    await trio.sleep(
        world.choices.choices((0, 20, 35), (6, 2, 1))[0]
    )  # until members and coordinators expire
    for server, name in faults.items():
        FAULTS[name].end(cluster, server)
    await wait_healthy(cluster)


@pytest.mark.parametrize(("members", "faults"), [("loop", "0"), ("all", "1")])
@scenario
async def test_lagging_group(cluster, members, faults):
    await cluster.form()
    await wait_healthy(cluster)
    await fill_stream(cluster)
    group = Group(cluster, list(KINDS) if members == "all" else members.split(","))
    cluster.tasks.start_soon(group.watch_positions)
    async with trio.open_nursery() as changes:
        changes.start_soon(group.change_members)
        await trio.sleep(15)
        for _ in range(int(faults)):
            await cause_faults(cluster)
            await let_time_pass()
        changes.cancel_scope.cancel()
    await group.finish()
