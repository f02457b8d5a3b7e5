"""A lagging consumer group whose members come and go while servers fail. `search.py groups` runs many seeds.

Two healthy members never handle one partition at once or in turns, no stored position passes an unhandled
message, and all messages are handled in the end. `test_lagging_group` has every fault, and allows repeats.
In `test_real_handlers`, servers only restart, so healthy members must also repeat nothing.
In `test_committed_log`, each server has members, which must see exactly the committed log.
"""

import itertools
from contextlib import asynccontextmanager, suppress

import pytest
import trio
from virtual_cluster import servers
from virtual_cluster.damage import damage_files
from virtual_cluster.faults import (
    DISK_FAULTS,
    FAULTS,
    NETWORK_FAULTS,
    OTHER_FAULTS,
    PROCESS_FAULTS,
    copy_disks,
    let_time_pass,
)
from virtual_cluster.group_ledger import GroupLedger
from virtual_cluster.group_log import CommittedLog, LogMember, RereadingMember, replica_of
from virtual_cluster.group_members import DEFAULT_KINDS, KINDS, MESSAGES
from virtual_cluster.group_stream import GroupStream
from virtual_cluster.scenarios import scenario
from virtual_cluster.steps import STREAM, until, wait_healthy, within
from virtual_cluster.world import world

from liftbridge.client import AckPolicy, RpcError, Timestamp

MAX_MEMBERS = 5
FINISH_SECONDS = 150  # longer than a handler hangs, and than a vanished member keeps its partitions
PACES = (0, 0.02, 0.08, 0.5, 2, 10)  # seconds per message
STARTS = ("default", "new", "earliest", "latest", "offset", "time")
MEMBER_EVENTS = {"leave": 3, "fail": 4, "kill": 1, "freeze": 1, "hang": 2}  # with their weights
SERVER_EVENTS = ("restart", "crash")
STREAM_EVENTS = ("grow", "recreate")


class Group:
    def __init__(self, cluster, client, kinds, paces, *, partitions, allows_repeats):
        self.ledger = GroupLedger(allows_repeats=allows_repeats)
        self.stream = GroupStream(cluster, client, self.ledger, partitions)
        self._cluster = cluster
        self._kinds = itertools.cycle(world.choices.sample(kinds, len(kinds)))
        self._paces = paces
        self._start = "earliest"
        self._numbers = itertools.count(1)
        self._members = []
        self._founder = None

    def _run(self, program, name):
        member = program(self._cluster, self.ledger, name)
        member.start = self._start
        member.seconds_per_message = world.choices.choice(self._paces)
        world.log(f"member {name}: join, with {member.seconds_per_message:g} s per message")
        self._members.append(member)
        self._cluster.tasks.start_soon(member.run)
        return member

    def _add_member(self):
        kind = next(self._kinds)
        return self._run(KINDS[kind], f"{kind}{next(self._numbers)}")

    async def begin_at(self, start):
        """Join a member that stays, because a group without members starts afresh in a recreated stream."""
        await self.stream.fill(2)
        middle = Timestamp(world.time_ns())
        await self.stream.fill(3)
        self._start = {"default": None, "offset": 3, "time": middle}.get(start, start)
        self._founder = self._add_member()
        first = {"default": 0, "earliest": 0, "time": 2, "offset": 3, "latest": 4, "new": 5}[start]
        self.ledger.first_unhandled.update(dict.fromkeys(range(self.stream.partitions), first))
        await self._founder.joined.wait()

    def _disturb_member(self, actions):
        member = world.choices.choice([member for member in self._members if member is not self._founder])
        (action,) = world.choices.choices(actions, [MEMBER_EVENTS[action] for action in actions])
        world.log(f"member {member.name}: {action}")
        getattr(member, action)()
        if action not in ("fail", "hang"):
            self._members.remove(member)
        # A frozen member may have a join pending, which would replace a successor with the same id.
        if action == "kill" and world.choices.random() < 0.5:
            self._run(type(member), member.name)

    async def change_members(self, actions, pauses):
        while True:
            if len(self._members) < world.choices.randint(2, MAX_MEMBERS):
                self._add_member()
            elif actions:
                self._disturb_member(actions)
            await trio.sleep(world.choices.choice(pauses) * world.choices.random())

    async def finish(self):
        stream = self.stream
        world.log(f"the members catch up from {dict(self.ledger.first_unhandled)}")
        for member in self._members:
            member.seconds_per_message = 0
        with trio.move_on_after(FINISH_SECONDS):
            await until(lambda: not stream.lag)
        world.log(str(dict(self.ledger.counts)))
        unhandled = stream.ends - self.ledger.first_unhandled
        assert not unhandled, f"messages stay unhandled, by partition: {dict(unhandled)}"
        assert not stream.lag, f"the positions stay at {dict(stream.positions)} of {dict(stream.ends)}"


@asynccontextmanager
async def checked_group(cluster, kinds, paces, **settings):
    """Run the block until the first finding, and then let the group catch up."""

    async def stop_at_finding():
        await until(lambda: group.ledger.findings)
        tasks.cancel_scope.cancel()

    await cluster.form()
    await wait_healthy(cluster)
    async with cluster.client() as client, trio.open_nursery() as tasks:
        group = Group(cluster, client, kinds, paces, **settings)
        await group.stream.create()
        tasks.start_soon(stop_at_finding)
        tasks.start_soon(group.stream.watch_positions, 0.5)
        yield group
        await group.finish()
        tasks.cancel_scope.cancel()
    assert not group.ledger.findings, group.ledger.findings[0]


async def cause_faults(cluster):
    names = [*PROCESS_FAULTS, *PROCESS_FAULTS, *NETWORK_FAULTS, *DISK_FAULTS, *OTHER_FAULTS]
    victims = world.choices.sample(cluster.names, world.choices.choice((1, 1, 2)))
    faults = {server: world.choices.choice(names) for server in victims}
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


@pytest.mark.sample("all-1")
@pytest.mark.parametrize(("members", "faults"), [("loop", "0"), ("all", "1")])
@scenario
async def test_lagging_group(cluster, members, faults):
    kinds = list(KINDS) if members == "all" else members.split(",")
    async with checked_group(cluster, kinds, [0.25], partitions=5, allows_repeats=True) as group:
        # A partition needs several responses, so the read-ahead of a slow member is always full.
        await group.stream.fill(MESSAGES, size=500)
        async with trio.open_nursery() as changes:
            changes.start_soon(group.change_members, ["leave", "fail", "kill", "freeze"], (0.02, 1, 4, 8))
            await trio.sleep(15)
            for _ in range(int(faults)):
                await cause_faults(cluster)
                await let_time_pass()
            changes.cancel_scope.cancel()


async def restart_servers(cluster, events):
    for server in world.choices.sample(cluster.names, len(cluster.names)):
        await trio.sleep(world.choices.uniform(0, 8))
        fault = FAULTS[{"restart": "stop", "crash": "kill"}[world.choices.choice(events)]]
        fault.begin(cluster, server)
        await until(lambda server=server: not cluster.is_alive(server))
        await trio.sleep(world.choices.choices((0, 3, 20), (3, 2, 1))[0])
        fault.end(cluster, server)
        await wait_healthy(cluster)


async def change_stream(stream, events):
    for _ in range(3):
        await trio.sleep(world.choices.uniform(0, 10))
        await {"grow": stream.add_partitions, "recreate": stream.recreate}[world.choices.choice(events)]()


async def cause_events(cluster, group, events):
    def among(names):
        return [name for name in names if name in events]

    async with trio.open_nursery() as members:
        members.start_soon(group.change_members, among(MEMBER_EVENTS), (0.02, 4, 8, 16))
        async with trio.open_nursery() as tasks:
            if among(SERVER_EVENTS):
                tasks.start_soon(restart_servers, cluster, among(SERVER_EVENTS))
            if among(STREAM_EVENTS):
                tasks.start_soon(change_stream, group.stream, among(STREAM_EVENTS))
            await trio.sleep(70 if "wait" in events else 20)  # 70 s outlast the default timeouts
        members.cancel_scope.cancel()


def draw_case(choices):
    """Return arguments of `test_real_handlers`. A run omits many events, so that they hide no others."""
    events = [*MEMBER_EVENTS, *SERVER_EVENTS, *STREAM_EVENTS, "wait"]
    return {
        "members": ",".join(choices.sample(list(DEFAULT_KINDS), choices.randint(1, 3))),
        "pace": str(choices.choice(PACES)),
        "start": choices.choice(STARTS),
        "events": ",".join(choices.sample(events, choices.randint(2, 6))),
    }


@pytest.mark.sample("plain,batches-2-time-restart")
@pytest.mark.parametrize(
    ("members", "pace", "start", "events"),
    [
        ("loop", "0", "default", "grow,recreate"),
        ("plain,batches", "2", "time", "restart"),
    ],
)
@scenario
async def test_real_handlers(cluster, members, pace, start, events):
    """The members have default settings, and the slowest need up to `pace` seconds per message."""
    slowest = float(pace)
    paces = [slowest] * 4 + [world.choices.choice([each for each in PACES if each <= slowest])]
    rate = 1 / max(slowest, 0.08)  # messages per second that any member can handle
    kinds = members.split(",")
    async with checked_group(cluster, kinds, paces, partitions=3, allows_repeats=False) as group:
        stream = group.stream
        await group.begin_at(start)
        await stream.fill(round(100 * rate))
        for disk in cluster.disks.values():  # so that servers learn of changes at different times
            disk.slow_down(world.choices.choice((0, 0.005, 0.05)))
        async with trio.open_nursery() as producer:
            producer.start_soon(stream.produce, max(1, 4 / rate))
            await cause_events(cluster, group, events.split(","))
            # The lag of a group that keeps up is what was published since the last checkpoint.
            goal = max(stream.lag - 10 * rate, min(10, 4 * rate))
            with within(FINISH_SECONDS + 10 * slowest, f"the lag falls from {stream.lag} to {goal:.0f}"):
                await until(lambda: stream.lag <= goal)
            producer.cancel_scope.cancel()


class LogEpisodes:
    """What happens to the replicas of the stream. Only one is damaged, so no message is lost."""

    NAMES = ("failover", "truncation", "election", "faults", "damage", "restart_with_damage", "late_metadata")

    def __init__(self, cluster, client, replicas):
        self._cluster = cluster
        self._client = client
        self._replicas = replicas
        self._damaged = world.choices.choice(replicas)

    async def failover(self):
        fault = FAULTS[world.choices.choice(list(PROCESS_FAULTS))]
        fault.begin(self._cluster, leader := await servers.leader(self._cluster))
        await trio.sleep(world.choices.uniform(1, 10))
        fault.end(self._cluster, leader)

    async def truncation(self):
        """Cut off the leader, and with five servers a follower too, which copies what is never committed."""
        cluster = self._cluster
        minority = [await servers.leader(cluster)]
        if len(cluster.names) == 5:
            minority.append(world.choices.choice([name for name in self._replicas if name not in minority]))
        for name in minority:
            cluster.network.cut(name, *cluster.others(*minority))
        await trio.sleep(world.choices.uniform(3, 12))
        cluster.network.heal()

    async def election(self):
        with suppress(RpcError):
            await self._client.cluster.elect(STREAM, leader=world.choices.choice(self._replicas))

    async def faults(self):
        await cause_faults(self._cluster)

    async def damage(self):
        directory = self._cluster.directories[self._damaged]
        log = directory / f"streams/{replica_of(self._cluster, self._damaged).stream.stream_id}/0"
        file = world.choices.choice(("first-segment", "middle-segment", "last-segment"))
        damage_files(directory, [log], file, "flip-middle", [])
        await trio.sleep(8)

    async def restart_with_damage(self):
        FAULTS["damaged-logs"].begin(self._cluster, self._damaged)
        await let_time_pass()
        FAULTS["damaged-logs"].end(self._cluster, self._damaged)

    async def late_metadata(self):
        """Let a replica learn late of erasures and purges."""
        cluster = self._cluster
        controller = await servers.controller(cluster)
        cluster.network.cut(
            controller, world.choices.choice([name for name in self._replicas if name != controller])
        )
        await trio.sleep(world.choices.uniform(2, 10))
        cluster.network.heal()


def draw_log_case(choices):
    """Return arguments of `test_committed_log`."""
    return {"size": choices.choice("35"), "episodes": ",".join(choices.choices(LogEpisodes.NAMES, k=4))}


@pytest.mark.sample("3-damage,failover")
@pytest.mark.parametrize(("size", "episodes"), [("3", "damage,failover"), ("5", "truncation")])
@scenario
async def test_committed_log(cluster, size, episodes):
    """Of five servers, one has no replica."""
    await cluster.form(size=int(size))
    await wait_healthy(cluster)
    async with cluster.client() as client, trio.open_nursery() as readers:
        settings = {"replication_factor": min(int(size), 4), "segment_max_bytes": 4000}
        await client.create_stream(STREAM, **settings)
        replicas = (await client.partition(STREAM)).replicas
        events = LogEpisodes(cluster, client, replicas)
        log = CommittedLog(cluster, client)
        members = [LogMember(cluster, log, name, f"at-{name}") for name in cluster.names]
        rereading = [RereadingMember(cluster, log, name, f"re-{name}") for name in cluster.names]
        for run in log.observe, *(member.run for member in members + rereading):
            readers.start_soon(run)
        async with trio.open_nursery() as writers:
            writers.start_soon(log.produce)
            writers.start_soon(log.remove_messages)
            await trio.sleep(5)
            copy_disks(cluster)
            for name in episodes.split(","):
                world.log(f"episode {name}")
                await getattr(events, name)()
                await wait_healthy(cluster)
                await let_time_pass()
            writers.cancel_scope.cancel()
        await trio.sleep(10)  # for the calls that were cancelled
        last = await client.publish(STREAM, b"last", ack_policy=AckPolicy.ALL)
        with within(FINISH_SECONDS, "all members reach the end, and read from their own replicas"):
            await until(lambda: all(member.next_offset > last.offset for member in members))
            await until(lambda: len(log.values) > last.offset)
            await until(lambda: all(replica_of(cluster, name).subscribers for name in replicas))
        await log.check()
        readers.cancel_scope.cancel()
    world.log(str(dict(log.counts)))
    assert log.counts["from followers"], "no member has read from a follower"
