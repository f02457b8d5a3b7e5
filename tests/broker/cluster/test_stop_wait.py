"""Which responses of other servers let a stopping server go on waiting."""

from types import SimpleNamespace

import pytest
import trio
from routers import Routers

from liftbridge.broker.cluster.stop_wait import SafeShutdownWaiter
from liftbridge.broker.requests import UnreachableError
from liftbridge.core.metadata.brokers import BrokerState


async def full_queue():
    raise UnreachableError("the send queue is full")


@pytest.mark.parametrize("fault", [full_queue, trio.sleep_forever])
async def test_connected_server_that_does_not_answer_counts_as_staying(autojump_clock, fault):
    routers = Routers("own", "other")
    routers.faults = {"other": fault}
    state = SimpleNamespace(brokers={"down": SimpleNamespace(id="down", state=BrokerState.FENCED)})
    cluster = SimpleNamespace(requests=routers["own"], removal="")
    await SafeShutdownWaiter(cluster, SimpleNamespace(state=state)).wait(60)
    assert trio.current_time() == 60
