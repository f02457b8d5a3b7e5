"""Readers of the current values of a large keyed stream."""

from __future__ import annotations

import contextlib
import sys

import pytest
from calls import create, drain, partition_metadata, until
from harness import Server
from raw_peers import RawNats
from record_batches import subscribe_batches

from liftbridge.proto import api_pb2

CURRENT = {"startPosition": api_pb2.LATEST_PER_KEY, "stopPosition": api_pb2.STOP_LATEST}


@pytest.fixture
def server(tmp_path):
    with Server(tmp_path) as running:
        create(running.api(), "s", "s.*", keyFromSubject={"value": 2})
        yield running


def store(server, keys):
    api = server.api()
    newest = partition_metadata(api, "s").newestOffset + len(keys)
    with contextlib.closing(RawNats(server.nats_url)) as nats:
        nats.socket.sendall(b"".join(b"PUB s.%d 1\r\nx\r\n" % key for key in keys))
        nats.sync()
    until(lambda: partition_metadata(api, "s").newestOffset == newest)


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_slow_readers_hold_no_copy_of_the_index(server):
    store(server, range(300_000))  # their offsets alone take 2.3 MiB
    api, before = server.api(**{"grpc.http2.bdp_probe": 0}), server.resident_bytes()
    calls = [subscribe_batches(api, "s", **CURRENT) for _ in range(20)]
    assert all(next(call).records[0].offset == 0 for call in calls)
    assert server.resident_bytes() - before < len(calls) << 20
    for call in calls:
        call.cancel()


@pytest.mark.long
def test_values_are_found_in_several_windows(server):
    rounds, repeats = 22, 200_000
    for key in range(1, rounds + 1):
        store(server, [key, *[0] * (repeats - 1)])
    batches, _ = drain(subscribe_batches(server.api(), "s", **CURRENT))
    offsets = [each.offset for batch in batches for each in batch.records]
    assert offsets == [*range(0, rounds * repeats, repeats), rounds * repeats - 1]
