"""A client whose connections are all forgotten by a gateway pays for that only once."""

import pytest
from virtual_cluster.scenarios import scenario
from virtual_cluster.steps import KEY, STREAM, elect, prepare

from liftbridge.client import DeadlineExceededError


@scenario
async def test_only_one_call_runs_into_its_timeout(cluster):
    await cluster.form()
    await prepare(cluster)
    async with cluster.client(timeout=10) as client:
        for name in cluster.names:  # the client keeps a connection to each leader
            await elect(client, name)
            await client.latest(STREAM, key=KEY)
        for name in cluster.names:
            cluster.network.forget("client", name)
        with pytest.raises(DeadlineExceededError):
            await client.latest(STREAM, key=KEY)
        assert (await client.latest(STREAM, key=KEY, timeout=1)).value == b"10"
