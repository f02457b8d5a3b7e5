"""Joins of one consumer that race through different servers, as the retries of a client can."""

import pytest
import trio
from virtual_cluster.calls import create, refused, rpc
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import controller, form_quiet, running
from virtual_cluster.steps import STREAM

from liftbridge.client import StatusCode

MEMBER = {"groupId": "g", "consumerId": "c"}


async def join(server, instance, replace=True):
    return await rpc(
        server, "JoinConsumerGroup", **MEMBER, streams=[STREAM], instance=instance, replace=replace
    )


async def leave(server, instance):
    await rpc(server, "LeaveConsumerGroup", **MEMBER, instance=instance)


async def form(cluster):
    """Return the two servers that have to forward their operations to the controller."""
    await form_quiet(cluster)
    await create("s1")
    return sorted(set(running(cluster)) - {await controller(cluster)})


@pytest.mark.parametrize("member", ["new", "existing"])
@scenario
async def test_last_of_two_replacing_joins_wins(cluster, member):
    servers = await form(cluster)
    if member == "existing":
        await join("s1", "old")
    epochs = {}

    async def replace(server):
        epochs[server] = (await join(server, instance=server)).epoch

    async with trio.open_nursery() as tasks:
        for server in servers:
            tasks.start_soon(replace, server)
    first, last = sorted(epochs, key=epochs.get)
    with refused(StatusCode.ABORTED):
        await leave(last, instance=first)
    await leave(last, instance=last)


@pytest.mark.parametrize("kind", ["first", "later"])
@scenario
async def test_join_and_its_retries_succeed_and_take_effect_once(cluster, kind):
    servers = await form(cluster)
    async with trio.open_nursery() as tasks:
        for server in servers * 2:
            tasks.start_soon(join, server, "same", kind == "first")
    assert (await join(servers[0], "same")).epoch == 0
    with refused(StatusCode.FAILED_PRECONDITION, "already"):
        await join(servers[0], "other", replace=False)
    await leave(servers[0], "same")


@scenario
async def test_join_succeeds_if_the_member_that_it_replaces_leaves(cluster):
    one, other = await form(cluster)
    await join(one, "old")
    async with trio.open_nursery() as tasks:
        tasks.start_soon(leave, one, "old")
        await join(other, "new")
    await leave(other, "new")


@scenario
async def test_burst_of_joins_through_two_followers_takes_few_operations(cluster):
    servers = await form(cluster)
    epochs = set()

    async def join_as(server, name):
        member = {"groupId": "g", "consumerId": name, "instance": name}
        epochs.add((await rpc(server, "JoinConsumerGroup", **member, streams=[STREAM])).epoch)

    async with trio.open_nursery() as tasks:
        for number in range(100):
            tasks.start_soon(join_as, servers[number % 2], f"c{number}")
    assert len(epochs) <= 10
