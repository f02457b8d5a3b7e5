"""During a leader change, each message reaches exactly one of two leaders."""

from __future__ import annotations

import re
import time
import uuid
from contextlib import asynccontextmanager

import pytest
import trio
import trio.testing
from google.protobuf.message import DecodeError
from harness import Nats

from liftbridge._log import BatchBuilder
from liftbridge.broker.datadir.identity import DataDirectory
from liftbridge.broker.metadata.controller import MetadataController
from liftbridge.broker.partitions.intake import held_messages as succession
from liftbridge.broker.partitions.intake.held_messages import JOIN, TAKE, EndedLeadership, HeldMessageBuffer
from liftbridge.broker.requests import RequestRouter
from liftbridge.broker.timeouts import FailureDetectionTimeouts
from liftbridge.core.metadata.operation_format import OperationError
from liftbridge.native._wire import PartitionSink
from liftbridge.net.nats.asyncio_bridge import BRIDGE
from liftbridge.net.nats.connection import NatsConnection
from liftbridge.net.nats.transport import NatsCredentials

KEY = uuid.UUID(int=1), 0


class Broker:
    """One of two servers, with connections to NATS and to the other one."""

    def __init__(self, controller, connection):
        self.connection = connection
        self.requests = RequestRouter("own", self._send, lambda: ["old", "new"], None)
        self.succession = HeldMessageBuffer(
            controller, connection, self.requests, FailureDetectionTimeouts(60), lambda *_: True
        )
        self.other = None

    async def _send(self, broker, name, payload):
        return await self.other.requests.dispatch(name, payload)

    async def subscribe(self, subject, group):
        """Subscribe in a queue group, and store the messages."""
        sink = PartitionSink(
            self,
            stream=b"orders",
            base_subject=b"orders",
            builder=BatchBuilder(),
            next_offset=0,
            last_timestamp=0,
            max_message_bytes=1 << 20,
            batch_max_messages=1024,
            check_offsets=False,
        )
        sink.queueing = True
        return sink, await self.connection.subscriptions.subscribe(subject, sink, group)

    def on_messages(self):
        raise AssertionError("everything is held")


@asynccontextmanager
async def two(tmp_path):
    """Two servers on one NATS server."""
    data = DataDirectory.open(tmp_path / "data", "a")
    controller = await MetadataController.start(data, namespace="ns", bootstrap=True, clock=time.time_ns)
    with Nats(tmp_path / "nats") as nats:
        async with BRIDGE.opened(), trio.open_nursery() as nursery:
            brokers = []
            for _ in range(2):
                connection = NatsConnection(
                    [nats.url], name="test", purpose="streams", credentials=NatsCredentials()
                )
                nursery.start_soon(connection.run)
                await connection.wait_connected()
                brokers.append(Broker(controller, connection))
                nursery.start_soon(brokers[-1].succession.run)
            first, second = brokers
            first.other, second.other = second, first
            yield first, second
            nursery.cancel_scope.cancel()
    await controller.close()
    data.close()


def numbers(held):
    """The payloads of held messages."""
    return [int(found) for found in re.findall(rb"MSG \S+ 1 \d+\r\n(\d+)\r\n", held)]


async def test_each_message_reaches_one_of_two_leaders(tmp_path):
    async with two(tmp_path) as (old, new):
        sink, sid = await old.subscribe("orders", "g")
        sent = 0

        async def publish(over):
            nonlocal sent
            while not over.is_set():
                payload = b"%d" % sent
                await new.connection.send(b"PUB orders %d\r\n%s\r\n" % (len(payload), payload))
                sent += 1
                await trio.lowlevel.checkpoint()

        over = trio.Event()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(publish, over)
            await old.connection.flush()
            old.succession.hold_for_successor(KEY, EndedLeadership("orders/0", sink, [sid], "g", epoch=1))
            assert (await new.succession.join("old", KEY)).group == "g"
            successor, _ = await new.subscribe("orders", "g")
            left = numbers((await new.succession.take("old", KEY)).messages)
            await new.connection.flush()
            over.set()
        await new.connection.flush()
        await new.connection.flush()
        assert sorted(left + numbers(successor.take_queued())) == list(range(sent))
        await old.succession.taken([KEY])
        assert await new.succession.join("old", KEY) is None


async def test_many_held_messages_are_sent_in_several_answers(tmp_path, monkeypatch):
    monkeypatch.setattr(succession, "MAX_RESPONSE_BYTES", 30)
    async with two(tmp_path) as (old, new):
        keys = [(uuid.UUID(int=number), 0) for number in range(4)]
        for number, key in enumerate(keys):
            sink, sid = await old.subscribe(f"s{number}", "g")
            old.succession.hold_for_successor(key, EndedLeadership(f"s{number}/0", sink, [sid], "g", epoch=1))
            await new.connection.send(b"PUB s%d 2\r\n1%d\r\n" % (number, number))
        await new.connection.flush()
        found = {}

        async def take(number, key):
            found[number] = numbers((await new.succession.take("old", key)).messages)

        async with trio.open_nursery() as nursery:
            for number, key in enumerate(keys):
                nursery.start_soon(take, number, key)
        assert found == {0: [10], 1: [11], 2: [12], 3: [13]}


async def test_stop_waits_until_the_messages_are_taken(tmp_path):
    async with two(tmp_path) as (old, new), trio.open_nursery() as nursery:
        sink, sid = await old.subscribe("orders", "g")
        old.succession.hold_for_successor(KEY, EndedLeadership("orders/0", sink, [sid], "g", epoch=1))
        nursery.start_soon(old.succession.wait_all_taken)
        await trio.testing.wait_all_tasks_blocked()
        assert nursery.child_tasks
        await new.succession.take("old", KEY)
        await trio.testing.wait_all_tasks_blocked()
        assert not nursery.child_tasks


async def test_unrequested_messages_are_dropped(tmp_path, caplog):
    async with two(tmp_path) as (old, new):
        old.succession.timeouts = FailureDetectionTimeouts(session=0.015)
        sink, sid = await old.subscribe("orders", "g")
        await new.connection.send(b"PUB orders 1\r\n7\r\n")
        await new.connection.flush()
        await old.connection.flush()
        old.succession.hold_for_successor(KEY, EndedLeadership("orders/0", sink, [sid], "g", epoch=1))
        await old.succession.taken([KEY])
        assert old.succession.dropped
        assert "has not asked for" in caplog.text
        assert await new.succession.take("old", KEY) is None


async def test_broker_that_leads_again_has_its_held_messages(tmp_path):
    async with two(tmp_path) as (old, new):
        sink, sid = await old.subscribe("orders", "g")
        old.succession.hold_for_successor(KEY, EndedLeadership("orders/0", sink, [sid], "g", epoch=1))
        await new.connection.send(b"PUB orders 1\r\n7\r\n")
        await new.connection.flush()
        await old.succession.finish(KEY)
        old.succession.add(KEY, b"MSG orders 1 1\r\n6\r\n")
        assert numbers(old.succession.take_own(KEY, "g", newest_epoch=1)) == [6, 7]
        assert old.succession.take_own(KEY, "g", newest_epoch=1) == b""


@pytest.mark.parametrize("garbage", [b"\xff", b"\x0a\x02\x0a\x00"])
async def test_malformed_requests_are_refused(tmp_path, garbage):
    async with two(tmp_path) as (old, _):
        for kind in (JOIN, TAKE):
            with pytest.raises((DecodeError, OperationError)):
                await old.requests.dispatch(kind.name, garbage)
