"""Idle `Consume` members share their heartbeats, and still notice every change at once."""

from collections import defaultdict
from contextlib import asynccontextmanager

import pytest
import trio
from virtual_cluster.calls import create, poll, rpc, send_until_acked
from virtual_cluster.peer_requests import count_requests
from virtual_cluster.raw_rpc import CallEndedError, open_call
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import form_quiet, wait_isr
from virtual_cluster.steps import STREAM, until, within

from liftbridge.broker.groups.heartbeats import RENEW, GroupHeartbeatHandler
from liftbridge.client import StatusCode
from liftbridge.proto.api_pb2 import ConsumeResponse

LEASE = 10  # with the default groups.consumer.timeout
RENEWAL_INTERVAL = 3
AT_ONCE = 0.5


class Members:
    """Members of the group "g", which commit every response. Its first coordinator is s1."""

    def __init__(self, tasks):
        self.shares = defaultdict(set)
        self.records = 0
        self.ends = {}
        self._tasks = tasks

    def add(self, server, name):
        self._tasks.start_soon(self._consume, server, name)

    def owned(self):
        return sorted(partition for share in self.shares.values() for partition in share)

    async def _consume(self, server, name):
        settings = {"groupId": "g", "consumerId": name, "streams": [STREAM]}
        async with open_call(server, "Consume", open=settings) as call:
            try:
                while True:
                    response = await call.receive()
                    self.records += len(response.records)
                    if response.kind == ConsumeResponse.ASSIGNED:
                        self.shares[name].add(response.partition)
                    elif response.kind == ConsumeResponse.REVOKED:
                        self.shares[name].remove(response.partition)
                    await call.send(commit=response.id)
            except CallEndedError as error:
                self.ends[name] = error.code


@asynccontextmanager
async def idle_members(cluster, count):
    """Start members on s2, which share two partitions, and wait until they are idle."""
    await form_quiet(cluster, {"cursors.stream.partitions": 1})
    await wait_isr(cluster, stream="__cursors")
    await create("s1", partitions=2, replicationFactor=3)
    async with trio.open_nursery() as tasks:
        members = Members(tasks)
        for number in range(count):
            members.add("s2", f"m{number}")
        await trio.sleep(LEASE)
        assert members.owned() == [0, 1]
        yield members
        tasks.cancel_scope.cancel()


def record_heartbeats():
    """Return a list that gets the consumer id of each further heartbeat that a member sends itself."""
    consumers = []
    answer = GroupHeartbeatHandler.answer

    async def recorded(handler, request):
        consumers.append(request.consumerId)
        return await answer(handler, request)

    GroupHeartbeatHandler.answer = recorded
    return consumers


@scenario
async def test_one_request_renews_all_leases_and_a_join_wakes_only_whom_it_concerns(cluster):
    async with idle_members(cluster, 10) as members:
        requests, heartbeats = count_requests(), record_heartbeats()
        await trio.sleep(20 * RENEWAL_INTERVAL)
        assert (requests[RENEW.name], heartbeats) == (20, [])
        members.add("s3", "new")
        await trio.sleep(LEASE)
        assert set(heartbeats) == {"new"}
        await send_until_acked("s1", b"event")
        await until(lambda: members.records)
        assert not members.ends


@scenario
async def test_idle_member_learns_of_changes_at_once(cluster):
    async with idle_members(cluster, 1) as members:
        members.add("s3", "new")
        with within(AT_ONCE, "a partition has moved"):
            await until(lambda: members.shares["new"])
        await trio.sleep(LEASE)
        await rpc("s1", "AddPartitions", stream=STREAM, partitions=4)
        with within(AT_ONCE, "the added partitions are assigned"):
            await until(lambda: members.owned() == [0, 1, 2, 3])
        await trio.sleep(LEASE)
        members.add("s3", "m0")
        with within(AT_ONCE, "the replaced member has ended"):
            await until(lambda: members.ends == {"m0": StatusCode.ABORTED})


@scenario
async def test_members_of_a_coordinator_that_declines_renewals_send_heartbeats(cluster):
    async with idle_members(cluster, 2) as members:
        count_requests(declined=[RENEW.name])
        heartbeats = record_heartbeats()
        await trio.sleep(6 * LEASE)
        assert (set(heartbeats), members.ends) == ({"m0", "m1"}, {})


@pytest.mark.sample("kill", "stop")
@pytest.mark.parametrize("fault", ["kill", "pause", "stop"])
@scenario
async def test_idle_members_outlast_their_coordinator(cluster, fault):
    async with idle_members(cluster, 3) as members:
        getattr(cluster, fault)("s1")
        await trio.sleep(2 * LEASE)
        heartbeats = record_heartbeats()
        await trio.sleep(2 * LEASE)
        assert (members.owned(), members.ends, heartbeats) == ([0, 1], {}, [])


@scenario
async def test_call_on_a_server_that_is_cut_off_ends_before_its_member_expires(cluster):
    async def is_member():
        return "m0" in str(await rpc("s1", "DescribeGroups", groups=["g"]))

    async with idle_members(cluster, 1) as members:
        cluster.cut_off("s2")
        await until(lambda: members.ends == {"m0": StatusCode.UNAVAILABLE})
        assert await poll(is_member)
