"""`SubscribeBatches` through a server that does not lead, before and after the leader is upgraded."""

from __future__ import annotations

import released
from calls import create, publish, publish_many
from record_batches import as_messages, read_both_ways, subscribe_batches
from servers import NO_FAILOVER, Servers, until

from liftbridge.client.sync import connect
from liftbridge.proto import api_pb2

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


def test_batches_come_from_a_released_leader_and_from_a_current_one(tmp_path):
    servers = Servers(tmp_path, 2, NO_FAILOVER)
    old, new = servers.all
    old.environment = released.environment(released.RELEASES["0.5.0"])
    with servers, connect(new.address) as client:
        api = new.api()
        name = until(lambda: servers.leader_of(created := create(api)) is old and created)
        publish_many(api, name, [b"x" * 50] * 40, headers={"h": b"1"})
        publish_many(api, name, [bytes(100_000), b""])
        with client.subscribe(name, start=42) as messages:
            check_reads(api, name)
            assert next(messages).offset == 42
            old.stop()
            old.environment = {}
            old.start()
            until(lambda: subscribe_batches(api, name)).cancel()
            check_reads(api, name)
            assert next(messages).offset == 43
