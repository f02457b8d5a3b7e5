"""W-R16: a deposed leader stores no waiting messages.

In the original, messages that waited when another one was made leader could be appended after the log had
been cut off to that of the new leader, and it stayed different for ever. Here two real servers run in the
process of the test, so that it can say what happens between them, and when.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import trio
from calls import TIMEOUT, NatsClient, ack_of, envelope
from harness import Nats
from servers import NO_FAILOVER
from waiting import until_async

from liftbridge.broker.app import LiftbridgeServer
from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.config import load
from liftbridge.broker.partitions.replica.partition import PartitionReplica, ReplicaState
from liftbridge.broker.partitions.service import PartitionService
from liftbridge.broker.services import ServiceRegistry
from liftbridge.client import Client, connect
from liftbridge.core.metadata.replica_operations import ChangeLeadersOperation, LeaderChange
from liftbridge.proto import api_pb2


@asynccontextmanager
async def two(directory: Path) -> AsyncIterator[tuple[Client, Nats, dict[str, ServiceRegistry]]]:
    """A client of two servers, their NATS server, and their parts. They store what has come when it is three
    messages, or after an hour."""
    found: dict[str, ServiceRegistry] = {}

    with Nats(directory / "nats") as nats, trio.fail_after(3 * TIMEOUT):
        async with trio.open_nursery() as nursery:
            addresses = []
            for name in ("a", "b"):
                flags = {
                    **NO_FAILOVER,
                    "data.dir": directory / name,
                    "listen": "127.0.0.1:0",
                    "nats.servers": [nats.url],
                    "clustering.server.id": name,
                    "clustering.raft.bootstrap.seed": name == "a",
                    "batch.max.time": "1h",
                    "batch.max.messages": 3,
                }
                server = LiftbridgeServer(load(None, flags, {}))
                up = await nursery.start(server.serve)
                found[name] = server.services
                addresses.append(f"{up.grpc_host}:{up.grpc_port}")
            async with connect(*addresses) as client:
                yield client, nats, found
            nursery.cancel_scope.cancel()


def message(number: int) -> bytes:
    """A message that wants an ack."""
    return envelope(api_pb2.Message(value=b"%d" % number, ackInbox="acks", correlationId=str(number)))


def stored(partition: PartitionReplica) -> tuple[object, ...]:
    """The content of a replica's log."""
    log = partition.log
    return log.epochs, log.reader.read_frames(0, log.next_offset, partition.prefix)


async def test_r16_deposed_leader_appends_no_waiting_messages(tmp_path):
    async with two(tmp_path) as (client, nats, services):
        await client.create_stream("orders", "orders", replication_factor=2)
        controller = services["a"][ClusterService].controller
        state = controller.state
        stream, model = state.streams["orders"], state.partition("orders", 0)
        (successor,) = set(model.replicas) - {model.leader}
        old, new = (
            services[each][PartitionService].replicas.replica((stream.stream_id, 0))
            for each in (model.leader, successor)
        )
        with NatsClient(nats.url) as publisher:
            acks = publisher.subscribe("acks")
            publisher.publish("orders", message(0), message(1))
            await until_async(lambda: old.counts.messages_received == 2)
            before, leading = old.log.next_offset, old.leader_role
            nursery, fenced = leading.nursery, []

            def check_fencing(*_):
                """Runs in the call that applies an operation, before any task can."""
                if old.metadata.leader == successor:
                    fenced.append(leading.ended and nursery.cancel_scope.cancel_called)

            services[model.leader][ClusterService].controller.subscribe(check_fencing, lambda: None)
            # Not a hand-over, which would store them first: the old leader is told that it is none.
            change = LeaderChange(stream.stream_id, 0, model.epoch, successor)
            await controller.propose(ChangeLeadersOperation((change,)))
            await until_async(lambda: old.metadata.leader == successor)
            assert fenced[0]
            # Later messages could reach the old leader otherwise, which sends them on out of order.
            await until_async(lambda: new.state is ReplicaState.LEADING)
            # The time of the batch is over.
            leading.complete_batch()
            assert old.log.next_offset == before
            await until_async(lambda: acks.qsize() == 2)
            refused = [ack_of(acks.get().data) for _ in range(2)]
            assert {(ack.correlationId, ack.ackError) for ack in refused} == {
                ("0", api_pb2.Ack.UNKNOWN),
                ("1", api_pb2.Ack.UNKNOWN),
            }
            publisher.publish("orders", *(message(number) for number in range(2, 5)))
            await until_async(lambda: acks.qsize() == 3)
        await until_async(lambda: old.replica_log.high_watermark == new.replica_log.high_watermark == 2)
        assert stored(old) == stored(new)
        async with client.subscribe("orders", start="earliest", stop=2) as messages:
            assert [each.value async for each in messages] == [b"2", b"3", b"4"]
