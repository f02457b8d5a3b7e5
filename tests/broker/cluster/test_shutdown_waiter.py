"""How long a stopping server waits for an absent one when its other peer does not respond."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import trio
from routers import Routers

from liftbridge.broker.cluster.stop_wait import SafeShutdownWaiter
from liftbridge.broker.requests import RequestDeclinedError, ResponseLostError, UnreachableError
from liftbridge.core.metadata.brokers import BrokerState


@pytest.mark.parametrize(
    ("error", "waited"),
    [(ResponseLostError, 0), (RequestDeclinedError, 20)],
    ids=["the peer has gone", "the peer declines"],
)
async def test_server_waits_only_while_a_peer_stays(autojump_clock, caplog, error, waited):
    async def fail():
        if error is ResponseLostError:
            routers.down.add("s1")
        raise error

    routers = Routers("s0", "s1")
    routers.faults["s1"] = fail
    states = {"s0": BrokerState.ACTIVE, "s1": BrokerState.ACTIVE, "s2": BrokerState.FENCED}
    brokers = {name: SimpleNamespace(id=name, state=state) for name, state in states.items()}
    cluster = SimpleNamespace(removal=SimpleNamespace(reason=""), requests=routers["s0"])
    controller = SimpleNamespace(broker="s0", state=SimpleNamespace(brokers=brokers))

    began = trio.current_time()
    await SafeShutdownWaiter(cluster, controller).wait(20)
    assert trio.current_time() - began == waited
    assert ("stopping after 20 seconds although s2 is down" in caplog.text) == bool(waited)


async def full_queue():
    raise UnreachableError("the send queue is full")


@pytest.mark.parametrize("fault", [full_queue, trio.sleep_forever])
async def test_connected_server_that_does_not_answer_counts_as_staying(autojump_clock, fault):
    routers = Routers("own", "other")
    routers.faults = {"other": fault}
    state = SimpleNamespace(brokers={"down": SimpleNamespace(id="down", state=BrokerState.FENCED)})
    cluster = SimpleNamespace(requests=routers["own"], removal=SimpleNamespace(reason=""))
    await SafeShutdownWaiter(cluster, SimpleNamespace(state=state)).wait(60)
    assert trio.current_time() == 60
