"""Servers notice when NATS no longer connects them."""

import json
import math
from contextlib import asynccontextmanager

import pytest
import trio
from nats_connections import Inbox, connected, publish, start
from routers import Routers
from trio.testing import wait_all_tasks_blocked
from waiting import spin_until

from liftbridge.broker.cluster.health import nats_paths
from liftbridge.broker.cluster.health.nats_paths import NatsRouteMonitor
from liftbridge.broker.connections.gaps import DeliveryGapTracker


class Network:
    """What connects two NATS servers: a proxy that can be cut."""

    def __init__(self, port):
        self.target = port
        self.port = 0
        self.is_cut = False
        self.scopes = set()

    async def run(self, task_status=trio.TASK_STATUS_IGNORED):
        (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
        self.port = listener.socket.getsockname()[1]
        await trio.serve_listeners(self._link, [listener], task_status=task_status)

    async def _link(self, stream):
        if self.is_cut:
            return
        async with await trio.open_tcp_stream("127.0.0.1", self.target) as there:
            async with trio.open_nursery() as nursery:
                self.scopes.add(nursery.cancel_scope)
                nursery.start_soon(self._copy, stream, there, nursery.cancel_scope)
                nursery.start_soon(self._copy, there, stream, nursery.cancel_scope)
            self.scopes.discard(nursery.cancel_scope)

    async def _copy(self, source, target, scope):
        try:
            async for data in source:
                await target.send_all(data)
        except (trio.BrokenResourceError, trio.ClosedResourceError):
            pass
        scope.cancel()

    def cut(self, is_cut=True):
        self.is_cut = is_cut
        for scope in list(self.scopes) if is_cut else ():
            scope.cancel()


def config(name, routes=()):
    return f"""
        server_name: {name}
        cluster {{ name: c, listen: "127.0.0.1:-1", no_advertise: true, routes: {json.dumps(routes)} }}
    """


@asynccontextmanager
async def two_servers(tmp_path, nursery):
    """Two NATS servers, and the network between them."""
    with start(tmp_path, config("a"), "a") as first:
        (ports,) = (first.directory / "ports").iterdir()
        network = Network(int(json.loads(ports.read_text())["cluster"][0].rpartition(":")[2]))
        await nursery.start(network.run)
        with start(tmp_path, config("b", [f"nats://127.0.0.1:{network.port}"]), "b") as second:
            yield first, second, network


def paths(router, connection, gaps):
    return NatsRouteMonitor(router, connection, connection, "a-b.ack", gaps, drain_timeout=1)


async def test_lost_route_between_nats_servers_is_noticed(tmp_path, nursery, mock_clock):
    """The clock stands still while probes are on their way, so that only those that are lost time out."""

    async def wait_routed():
        for sender, receiver, monitor in ((one, two, everybody["s2"]), (two, one, everybody["s1"])):
            inbox = Inbox()
            await receiver.subscriptions.subscribe(f"{monitor._inbox}.*", inbox.sink)
            message = publish(f"{monitor._inbox}.routed", b"")
            await spin_until(lambda: sender.enqueue(message) and inbox.values)  # noqa: B023
            await receiver.flush()
        await wait_all_tasks_blocked()

    async def probe(lost):
        """Run one round of probes, of which each server loses so many."""
        mock_clock.jump(nats_paths.PROBE_INTERVAL)
        await wait_all_tasks_blocked()
        await spin_until(lambda: all(len(each._waiting) == lost for each in everybody.values()))
        await wait_all_tasks_blocked()
        if lost:
            mock_clock.jump(nats_paths.PROBE_TIMEOUT)
            await wait_all_tasks_blocked()

    async with (
        two_servers(tmp_path, nursery) as (first, second, network),
        # Without keepalives, because a jump of the clock could overtake their answers.
        connected(first.url, ping_interval=math.inf) as one,
        connected(second.url, ping_interval=math.inf) as two,
    ):
        gaps = DeliveryGapTracker()
        routers = Routers("s1", "s2", "old")  # the last one does not know the request
        everybody = {
            "s1": paths(routers["s1"], one, DeliveryGapTracker()),
            "s2": paths(routers["s2"], two, gaps),
        }
        for each in ("s1", "s2"):
            nursery.start_soon(everybody[each].run)
        await wait_all_tasks_blocked()
        await wait_routed()
        await probe(lost=0)
        assert everybody["s2"]._paths.keys() == {"s1", "s2"}
        network.cut()
        await wait_all_tasks_blocked()
        for _ in range(nats_paths.MAX_LOST_PROBES):
            assert not everybody["s2"].broken
            await probe(lost=1)
        (broker, reason), *rest = everybody["s2"].broken.items()
        assert (broker, rest) == ("s1", [])
        assert "does not deliver from a, the NATS server of s1, to b, that of s2" in reason
        assert everybody["s1"].broken
        assert not gaps.count
        network.cut(is_cut=False)
        await wait_routed()
        await probe(lost=0)
        assert not everybody["s2"].broken
        assert gaps.count == 1
        assert str(gaps.shown[0]).startswith("messages that programs published on NATS between ")
        assert reason in str(gaps.shown[0])
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("subject", [b"orders", b"a-b.ack.1\r\nPUB x 0\r\n\r\n", b"a-b.ack.>"])
async def test_only_inboxes_get_a_message(tmp_path, subject):
    with start(tmp_path) as nats:
        async with connected(nats.url) as connection:
            server = paths(Routers("s1")["s1"], connection, DeliveryGapTracker())
            assert await server.answer(subject) == ""
            assert await server.answer(b"a-b.ack.1") == connection.server_name
