"""Only a leader that is known to lead vouches for a period."""

import time

import pytest
from virtual_cluster.calls import create, poll_for, send_all
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import choose_leader, form_quiet, wait_isr
from virtual_cluster.steps import STREAM

from liftbridge.client._subscribe.coverage import report_uncovered
from liftbridge.protocol.coverage import Period


@pytest.mark.sample("pause", "cut_off")
@pytest.mark.parametrize("fault", ["kill", "pause", "cut_off"])
@scenario
async def test_period_is_unknown_while_the_leader_is_silent(cluster, fault):
    await form_quiet(cluster)
    await create("s1", replicationFactor=3)
    await wait_isr(cluster)
    await choose_leader(cluster, "s2")
    period = Period(time.time_ns() - 10**9)
    await send_all("s2", [b"x"] * 3)
    async with cluster.client("s1") as client:

        async def causes():
            return [each.cause for each in await report_uncovered(client._router, STREAM, [0], period, 10)]

        await client.cluster.purge_stream(STREAM, before_offset=1)
        assert await causes() == ["removed"]
        getattr(cluster, fault)("s2")
        assert await causes() == ["unknown"]
        await poll_for(["removed"], causes)
