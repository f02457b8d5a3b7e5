"""The table of publishers stays bounded, and loses no message."""

import time
import uuid
from types import SimpleNamespace

import trio

from liftbridge.broker.publishing import publishers
from liftbridge.broker.publishing.publishers import PublisherRegistry
from liftbridge.native._wire import PublisherCounter, PublisherTable
from liftbridge.net.rpc import CallContext

STREAM = SimpleNamespace(stream_id=uuid.uuid4())


def publish(registry, client, address):
    counter = registry.counter(CallContext("", f"ipv4:{address}", metadata=(("client", client),)))
    counter.add(STREAM.stream_id.bytes, 1, 10)
    counter.end_batch()


def listed(registry):
    report = trio.run(registry.describe, STREAM, ())
    return {(each.client, each.address): each.messages for each in report.publishers}


def test_short_connections_are_counted_under_their_host_and_then_their_client(monkeypatch):
    monkeypatch.setattr(publishers, "MAX_PER_NAME", 1)
    registry = PublisherRegistry("s1", lambda context: context.metadata[0][1])
    for port in range(1000, 2000):
        publish(registry, "cron", f"10.0.0.1:{port}")
    for host in range(2, 102):
        publish(registry, "cron", f"10.0.0.{host}:1000")
        publish(registry, f"client-{host}", f"10.0.0.{host}:1000")
    publish(registry, "cron", "10.0.0.1:1000")
    assert listed(registry) == {
        ("cron", "10.0.0.1:1000"): 2,
        ("cron", "10.0.0.1"): 999,
        ("cron", ""): 100,
        ("", ""): 100,
    }
    monkeypatch.setattr(publishers, "IDLE_SECONDS", -1)
    assert listed(registry) == {}


def test_full_table_has_one_more_entry_for_each_stream_until_its_publishers_are_idle():
    table = PublisherTable(100, 3)
    for number in range(10):
        counter = PublisherCounter(table, (number, "others"))
        for stream in (b"a", b"b", b"a"):
            counter.add(stream, 1, 10)
        counter.end_batch()
    counts = [{name: each.messages for name, each in entries.items()} for entries in table.streams.values()]
    assert counts == [{0: 2, 1: 2, "others": 16}, {0: 1, "others": 9}]
    table.remove_idle(b"a", 0)
    table.remove_idle(b"b", time.monotonic() + 1)
    assert (list(table.streams), table.count) == ([b"a"], 3)
