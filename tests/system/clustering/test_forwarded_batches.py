"""`SubscribeBatches` through a server that does not lead, before and after the leader is upgraded."""

from __future__ import annotations

import gzip

import released
import trio
from calls import TIMEOUT, create, publish, publish_many
from record_batches import as_messages, read_both_ways, subscribe_batches
from servers import NO_FAILOVER, Servers, until

from liftbridge.client._connections.connection import open_connection
from liftbridge.client.options import Options
from liftbridge.client.sync import connect
from liftbridge.proto import api_pb2
from liftbridge.protocol.grpc_messages import PREFIX, PREFIX_SIZE, message_frame

ALL = {"startPosition": api_pb2.EARLIEST, "stopPosition": api_pb2.STOP_LATEST}


def check_reads(api, name):
    for fields in {}, {"headerNames": ["h"], "reportSkipped": True}:
        single, batches = read_both_ways(api, name, maxBatchBytes=1000, **ALL, **fields)
        assert as_messages(batches, name) == single
        assert max(batch.ByteSize() for batch in batches if len(batch.records) > 1) <= 1000
        assert {header for batch in batches for each in batch.records for header in each.headers} == {"h"}
    live = subscribe_batches(api, name)
    ack = publish(api, name, b"new")
    expected = api_pb2.Record(offset=ack.offset, value=b"new", subject=name, timestamp=ack.receptionTimestamp)
    assert list(next(live).records) == [expected]
    live.cancel()


async def check_compressed(server, leader, name):
    """The large message at offset 40 reaches a client in the encoding that it has asked for."""
    request = api_pb2.SubscribeRequest(stream=name, startPosition=api_pb2.OFFSET, startOffset=40)
    metadata = {
        "liftbridge-compression": "gzip",
        "grpc-accept-encoding": "gzip",
        "liftbridge-unreachable": leader.server_id,
    }
    connection = await open_connection(server.address, None, Options())
    async with trio.open_nursery() as nursery:
        nursery.start_soon(connection.run)
        await connection.ready()
        with await connection.call("SubscribeBatches", TIMEOUT, metadata) as call:
            await call.send(message_frame(request.SerializeToString()), last=True)
            data = (await call.receive_bytes(2 * PREFIX_SIZE))[PREFIX_SIZE:]  # without the handshake
            is_compressed, length = PREFIX.unpack_from(data)
            if len(data) < PREFIX_SIZE + length:
                data += await call.receive_bytes(PREFIX_SIZE + length - len(data))
        nursery.cancel_scope.cancel()
    assert (call.leading["grpc-encoding"], is_compressed) == ("gzip", 1)
    batch = api_pb2.RecordBatch.FromString(gzip.decompress(data[PREFIX_SIZE : PREFIX_SIZE + length]))
    assert batch.records[0].value == bytes(100_000)


def test_batches_come_from_a_released_leader_and_from_a_current_one(tmp_path):
    servers = Servers(tmp_path, 2, NO_FAILOVER)
    old, new = servers.all
    old.environment = released.environment()
    with servers, connect(new.address) as client:
        api = new.api()
        name = until(lambda: servers.leader_of(created := create(api)) is old and created)
        publish_many(api, name, [b"x" * 50] * 40, headers={"h": b"1"})
        publish_many(api, name, [bytes(100_000), b""])
        with client.subscribe(name, start=42) as messages:
            check_reads(api, name)
            trio.run(check_compressed, new, old, name)
            assert next(messages).offset == 42
            old.stop()
            old.environment = {}
            old.start()
            until(lambda: subscribe_batches(api, name)).cancel()
            check_reads(api, name)
            trio.run(check_compressed, new, old, name)
            assert next(messages).offset == 43
