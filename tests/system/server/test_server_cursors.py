"""Cursors on a real server: durability, order, cost of fetches and invalid requests."""

import asyncio
import itertools
import os
import shutil
import sys
import threading
import time
import zlib
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest
from calls import (
    TIMEOUT,
    create,
    nullable,
    partition_metadata,
    publish_by_nats,
    read_all,
    refused,
    subscribe,
    take,
)
from gufo.liftbridge.client import LiftbridgeClient
from harness import Nats, Server
from rounds import soak

from liftbridge.broker.cursors.table import CursorTable, CursorTableError
from liftbridge.proto import api_pb2, internal_pb2
from liftbridge.stream_state.cursor_positions import CursorPosition

CURSORS = "__cursors"


@pytest.fixture
def settings():
    return {"cursors.stream.partitions": 3}


@pytest.fixture
def server(tmp_path, settings):
    with Server(tmp_path / "server", settings) as running:
        yield running
        assert "Traceback" not in running.log


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    """Stubs of one server, for tests whose cursors have ids of their own."""
    with Server(tmp_path_factory.mktemp("cursors"), {"cursors.stream.partitions": 3}) as running:
        yield running.api()
        assert "Traceback" not in running.log


def set_cursor(api, cursor_id, offset, stream="orders", partition=0):
    request = api_pb2.SetCursorRequest(stream=stream, partition=partition, cursorId=cursor_id, offset=offset)
    return api.SetCursor(request, timeout=TIMEOUT)


def fetch_cursor(api, cursor_id, stream="orders", partition=0):
    request = api_pb2.FetchCursorRequest(stream=stream, partition=partition, cursorId=cursor_id)
    return api.FetchCursor(request, timeout=TIMEOUT).offset


def metadata_of(api, stream):
    (entry,) = api.FetchMetadata(api_pb2.FetchMetadataRequest(streams=[stream]), timeout=10).streamMetadata
    return entry


def set_many(api, numbers, offset=0):
    """Set the cursors `c<number>` to number + offset, many at a time."""
    requests = (
        api_pb2.SetCursorRequest(stream="orders", cursorId=f"c{number}", offset=number + offset)
        for number in numbers
    )
    with ThreadPoolExecutor(16) as workers:
        list(workers.map(lambda request: api.SetCursor(request, timeout=TIMEOUT), requests))


def test_last_cursor_position_wins(shared):
    assert fetch_cursor(shared, "c") == -1
    for offset in (5, 3, -(2**63), 2**63 - 1, 0):
        set_cursor(shared, "c", offset)
        assert fetch_cursor(shared, "c") == offset
    # Each is one of its own, and neither stream nor partition need exist.
    set_cursor(shared, "c", 7, partition=1)
    set_cursor(shared, "c", 8, stream="others")
    set_cursor(shared, "c,d", 9, partition=-4)
    assert fetch_cursor(shared, "c") == 0
    assert fetch_cursor(shared, "c", partition=1) == 7
    assert fetch_cursor(shared, "c", stream="others") == 8
    assert fetch_cursor(shared, "c,d", partition=-4) == 9
    assert fetch_cursor(shared, "d") == -1


def test_cursor_format_equals_the_original(shared):
    known = [("abc", "foo", 2, 850748977), ("__group:g1", "orders", 0, 810843241)]
    for cursor_id, stream, partition, crc in known:
        assert zlib.crc32(f"{cursor_id},{stream},{partition}".encode()) == crc
        set_cursor(shared, cursor_id, 4711, stream, partition)
        message = read_all(shared, CURSORS, crc % 3)[-1]
        assert message.key == f"{cursor_id},{stream},{partition}".encode()
        assert message.value == (
            b"\x0a" + bytes([len(stream)]) + stream.encode()
            + (b"\x10" + bytes([partition]) if partition else b"")
            + b"\x1a" + bytes([len(cursor_id)]) + cursor_id.encode()
            + b"\x20\xe7\x24"
        )  # fmt: skip


@pytest.mark.soak
@pytest.mark.parametrize("end", soak(["kill"], ["stop", "kill"]))
def test_answered_positions_survive_stop_and_kill(server, end):
    set_many(server.api(), range(40))
    set_many(server.api(), range(20), offset=-50)
    set_cursor(server.api(), "last", 1)
    getattr(server, end)()
    server.start()
    api = server.api()
    assert fetch_cursor(api, "last") == 1
    assert [fetch_cursor(api, f"c{number}") for number in range(40)] == [
        number - 50 if number < 20 else number for number in range(40)
    ]
    assert fetch_cursor(api, "never") == -1
    set_cursor(api, "last", 0)
    assert fetch_cursor(api, "last") == 0


@pytest.mark.soak
def test_cached_cursors_are_fetched_without_reading_the_log(server, api):
    count = soak(100, 2000)
    set_many(api, range(count))
    assert fetch_cursor(api, "never") == -1
    assert sum(partition_metadata(api, CURSORS, number).newestOffset + 1 for number in range(3)) == count
    for number in range(3):  # every index is complete after this
        fetch_cursor(api, next(f"c{n}" for n in range(100) if zlib.crc32(b"c%d,orders,0" % n) % 3 == number))
    (directory,) = (server.data_dir / "streams").iterdir()
    for path in directory.glob("*/*.log"):
        os.truncate(path, 0)  # from here on a read finds nothing, and tells
    assert [fetch_cursor(api, f"c{number}") for number in range(count)] == list(range(count))
    assert fetch_cursor(api, "never") == -1
    server.kill()


@pytest.mark.parametrize("settings", [{"cursors.stream.partitions": 1, "cursors.index.max.bytes": 10_000}])
def test_cursors_beyond_the_cache_are_read_from_the_log(server, api):
    set_many(api, range(150))
    set_cursor(api, "c17", 3)
    assert [fetch_cursor(api, f"c{number}") for number in range(0, 150, 7)] == list(range(0, 150, 7))
    assert [fetch_cursor(api, f"c{number}") for number in (17, 149, 0)] == [3, 149, 0]
    assert fetch_cursor(api, "never") == fetch_cursor(api, "never") == -1
    set_cursor(api, "never", 1)
    assert fetch_cursor(api, "never") == 1


def test_cursors_on_disk_are_listed_in_pages(tmp_path):
    table = CursorTable(tmp_path, "cursors")
    cursors = {
        key: CursorPosition(offset) for offset, key in enumerate([b"a", b"g1", b"g2", b"g3", b"g4", b"h"])
    }
    table.put(cursors)

    first, second = (table.page(b"g", lambda key: key != b"g2", after, 2) for after in (b"", b"g3"))

    assert first == {key: cursors[key] for key in (b"g1", b"g3")}
    assert second == {b"g4": cursors[b"g4"]}


def test_cursors_on_disk_need_sqlite(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "sqlite3", None)

    with pytest.raises(CursorTableError, match="this Python has no sqlite3"):
        CursorTable(tmp_path, "cursors")


def test_concurrent_positions_are_stored_in_order_of_their_answers(server, api):
    partition = zlib.crc32(b"c,orders,0") % 3
    calls = {}

    def write(offset):
        began = time.monotonic()
        set_cursor(api, "c", offset)
        calls[offset] = (began, time.monotonic())

    with ThreadPoolExecutor(8) as workers:
        list(workers.map(write, range(80)))
    stored = [
        internal_pb2.Cursor.FromString(message.value).offset for message in read_all(api, CURSORS, partition)
    ]
    assert sorted(stored) == list(range(80))
    latest_begin = 0.0
    for offset in stored:  # none was stored behind one that began only after it had been answered
        began, ended = calls[offset]
        assert ended > latest_begin
        latest_begin = max(latest_begin, began)
    assert fetch_cursor(api, "c") == stored[-1]


def test_concurrent_fetches_return_no_older_positions(shared):
    stop = threading.Event()

    def write():
        for offset in itertools.count():
            set_cursor(shared, "rising", offset)
            if stop.is_set():
                return offset
        raise AssertionError

    with ThreadPoolExecutor(1) as worker:
        last = worker.submit(write)
        seen = [fetch_cursor(shared, "rising") for _ in range(100)]
        stop.set()
        assert fetch_cursor(shared, "rising") <= last.result() == fetch_cursor(shared, "rising")
    assert seen == sorted(seen)


@pytest.mark.parametrize(
    ("fields", "code"),
    [
        ({"stream": "", "cursorId": "c"}, grpc.StatusCode.INVALID_ARGUMENT),
        ({"stream": "orders", "cursorId": ""}, grpc.StatusCode.INVALID_ARGUMENT),
        ({"stream": "a,b", "cursorId": "c"}, grpc.StatusCode.INVALID_ARGUMENT),
        ({"stream": "orders", "cursorId": "c" * 4096}, grpc.StatusCode.INVALID_ARGUMENT),
    ],
)
def test_invalid_cursor_is_refused(shared, fields, code):
    with refused(code):
        shared.SetCursor(api_pb2.SetCursorRequest(**fields), timeout=10)
    with refused(code):
        shared.FetchCursor(api_pb2.FetchCursorRequest(**fields), timeout=10)


@pytest.mark.parametrize("settings", [{}])
def test_cursors_without_partitions_are_disabled(server, api):
    assert not metadata_of(api, CURSORS).partitions
    with refused(grpc.StatusCode.INTERNAL, "cursors.stream.partitions"):
        set_cursor(api, "c", 1)
    with refused(grpc.StatusCode.INTERNAL, "cursors.stream.partitions"):
        fetch_cursor(api, "c")


def test_cursors_stream_cannot_be_created_or_deleted(server, api):
    entry = metadata_of(api, CURSORS)
    assert (entry.subject, sorted(entry.partitions)) == ("liftbridge-default.cursors", [0, 1, 2])
    assert CURSORS in {
        stream.name for stream in api.FetchMetadata(api_pb2.FetchMetadataRequest(), timeout=10).streamMetadata
    }
    with refused(grpc.StatusCode.INVALID_ARGUMENT):
        create(api, CURSORS)
    with refused(grpc.StatusCode.INVALID_ARGUMENT):
        api.DeleteStream(api_pb2.DeleteStreamRequest(name=CURSORS), timeout=10)
    partition = zlib.crc32(b"c,orders,0") % 3
    call = subscribe(api, CURSORS, partition=partition, startPosition=api_pb2.EARLIEST)
    set_cursor(api, "c", 5)
    assert [message.key for message in take(call, 1)] == [b"c,orders,0"]
    call.cancel()


def test_number_of_cursor_partitions_does_not_change(server, api):
    set_many(api, range(12))
    server.stop()
    for partitions in (5, 0):
        server.config["cursors.stream.partitions"] = partitions
        server.start()
        api = server.api()
        assert len(metadata_of(api, CURSORS).partitions) == 3
        assert [fetch_cursor(api, f"c{number}") for number in range(12)] == list(range(12))
        server.wait_log(f"cursors.stream.partitions is {partitions}, but")
        server.stop()


@pytest.mark.soak
@pytest.mark.parametrize("factor", soak([2], [-1, 2]))
def test_replicas_of_cursors_are_limited_by_the_number_of_servers(tmp_path, factor):
    """Replicas are added when more servers join."""
    config = {"cursors.stream.partitions": 1, "cursors.stream.replication.factor": factor}
    with Server(tmp_path / "server", config) as server:
        (partition,) = metadata_of(server.api(), CURSORS).partitions.values()
        assert list(partition.replicas) == [partition.leader]


def test_cursors_need_no_nats(tmp_path):
    with Nats(tmp_path / "nats") as nats:
        config = {"cursors.stream.partitions": 2, "nats.servers": nats.url}
        with Server(tmp_path / "server", config, embedded=False) as server:
            api = server.api()
            set_cursor(api, "c", 1)
            nats.stop()
            server.wait_log("liftbridge.nats.publishes: lost the connection to NATS")
            set_cursor(api, "c", 2)
            assert fetch_cursor(api, "c") == 2


def test_cursor_partition_that_is_offline_has_no_leader(server, api):
    set_cursor(api, "c", 1)
    set_cursor(api, "d", 2)
    numbers = {name: zlib.crc32(f"{name},orders,0".encode()) % 3 for name in "cd"}
    assert numbers["c"] != numbers["d"]
    server.stop()
    (stream,) = (server.data_dir / "streams").iterdir()
    shutil.rmtree(stream / str(numbers["c"]))
    (stream / str(numbers["c"])).write_text("no directory")
    server.start()
    api = server.api()
    for call in (lambda: fetch_cursor(api, "c"), lambda: set_cursor(api, "c", 1)):
        with refused(grpc.StatusCode.FAILED_PRECONDITION, "Server not partition leader"):
            call()
    assert fetch_cursor(api, "d") == 2


def store(server, value, key=b"", partition=0):
    """Publish a cursor directly to the stream, as other NATS clients may do."""
    subject = "liftbridge-default.cursors" + (f".{partition}" if partition else "")
    publish_by_nats(server.nats_url, subject, value, key=key, offset=-1)


def test_cursors_written_as_messages_are_used(server, api):
    """Other tools may publish cursors to the stream directly."""
    key = b"c,orders,0"
    partition = zlib.crc32(key) % 3
    set_cursor(api, "c", 5)
    assert fetch_cursor(api, "c") == 5
    value = internal_pb2.Cursor(stream="orders", cursor_id="c", offset=6).SerializeToString()
    store(server, value, key, partition)
    assert fetch_cursor(api, "c") == 6
    store(server, b"\xff\xff", key, partition)  # no cursor
    store(server, b"no key", b"", partition)
    assert fetch_cursor(api, "c") == 6
    set_cursor(api, "c", 4)
    assert fetch_cursor(api, "c") == 4
    store(server, b"", key, partition)  # what compaction takes for removal
    assert fetch_cursor(api, "c") == -1


def test_ack_of_another_stream_does_not_confirm_a_cursor(server, api):
    """A wildcard stream also stores and acks the message."""
    create(api, "everything", ">", optimisticConcurrencyControl=nullable(True))
    store(server, b"x")  # from here on the expected offset is wrong there
    for offset in range(15):
        set_cursor(api, "c", offset)
        assert fetch_cursor(api, "c") == offset


@pytest.mark.parametrize(
    "settings",
    [
        {
            "cursors.stream.partitions": 1,
            "streams.cleaner.interval": "100ms",
            "streams.retention.max.messages": 10,
            "streams.retention.max.age": "1s",
            "streams.segment.max.age": "1s",
            "streams.concurrency.control": True,
        }
    ],
)
def test_neither_compaction_nor_retention_loses_a_cursor(server, api):
    set_many(api, range(30))
    for number in range(170, 200):
        set_cursor(api, "again", number)
    server.wait_log("__cursors/0: compaction removed")
    assert fetch_cursor(api, "again") == 199
    server.kill()
    server.start()
    api = server.api()
    assert [fetch_cursor(api, f"c{number}") for number in range(30)] == list(range(30))
    assert fetch_cursor(api, "again") == 199


@pytest.mark.parametrize("settings", [{"cursors.stream.partitions": 1}])
def test_damaged_cursors_are_unknown_until_set_again(server, api):
    """The damaged part may contain a newer position, so older ones are not returned."""
    for cursor_id, offset in [("c", 1), ("other", 1), ("c", 2), ("after", 3)]:
        set_cursor(api, cursor_id, offset)
    server.stop()
    (log,) = (server.data_dir / "streams").glob("*/0/*.log")
    content = bytearray(log.read_bytes())
    content[content.rindex(b"c,orders,0")] ^= 1
    log.write_bytes(content)
    server.start()
    api = server.api()
    for cursor_id in ("c", "other", "never"):
        with refused(grpc.StatusCode.INTERNAL, "damaged"):
            fetch_cursor(api, cursor_id)
    assert fetch_cursor(api, "after") == 3
    set_cursor(api, "c", 2)
    assert fetch_cursor(api, "c") == 2


@pytest.mark.parametrize("settings", [{"cursors.stream.partitions": 1}])
def test_cursor_calls_without_deadline_work(server):
    async def main():
        async with LiftbridgeClient([server.address]) as client:
            before = await client.get_cursor("orders", 0, "c")
            await client.set_cursor("orders", 0, "c", 17)
            return before, await client.get_cursor("orders", 0, "c")

    # The client stores where it is to go on.
    assert asyncio.run(asyncio.wait_for(main(), TIMEOUT)) == (-1, 18)
    assert fetch_cursor(server.api(), "c") == 18


def delete(api, stream="orders"):
    api.DeleteStream(api_pb2.DeleteStreamRequest(name=stream), timeout=TIMEOUT)


def store_as_released(server, cursor_id, offset, stream="orders"):
    """Store a position as the released version did, which knew no UUIDs there."""
    key = f"{cursor_id},{stream},0".encode()
    value = internal_pb2.Cursor(stream=stream, cursor_id=cursor_id, offset=offset).SerializeToString()
    store(server, value, key, zlib.crc32(key) % 3)


def test_deleting_a_stream_removes_its_cursors(server, api):
    create(api, "others", "others")
    create(api, "orders", "orders")
    for cursor_id in ("c", "__group:billing"):
        set_cursor(api, cursor_id, 11)
    set_cursor(api, "c", 7, stream="others")
    delete(api)
    for _ in range(2):
        assert fetch_cursor(api, "c") == fetch_cursor(api, "__group:billing") == -1
        assert fetch_cursor(api, "c", stream="others") == 7
        create(api, "orders", "orders")
        assert fetch_cursor(api, "c") == fetch_cursor(api, "__group:billing") == -1
        delete(api)
        server.kill()
        server.start()
        api = server.api()
    create(api, "orders", "orders")
    set_cursor(api, "c", 3)
    assert fetch_cursor(api, "c") == 3


@pytest.mark.parametrize("released", [False, True])
def test_position_set_before_its_stream_applies_only_to_that_stream(server, api, released):
    if released:
        store_as_released(server, "c", 5)
    else:
        set_cursor(api, "c", 5)
    assert fetch_cursor(api, "c") == 5
    create(api, "orders", "orders")
    assert fetch_cursor(api, "c") == 5
    delete(api)
    assert fetch_cursor(api, "c") == -1
    create(api, "orders", "orders")
    assert fetch_cursor(api, "c") == -1
    delete(api)
    set_cursor(api, "c", 6)  # the same again, with deletions before
    create(api, "orders", "orders")
    server.stop()
    server.start()
    api = server.api()
    assert fetch_cursor(api, "c") == 6
    delete(api)
    create(api, "orders", "orders")
    assert fetch_cursor(api, "c") == -1


def test_cursor_with_a_creation_time_is_not_stored_in_the_next_stream(server, api):
    create(api, "orders", "orders")
    read = metadata_of(api, "orders").creationTimestamp
    request = api_pb2.SetCursorRequest(stream="orders", cursorId="c", offset=11)
    known = [("liftbridge-stream-created", str(read))]
    api.SetCursor(request, timeout=TIMEOUT, metadata=known)
    assert fetch_cursor(api, "c") == 11
    delete(api)
    for _ in range(2):
        with refused(grpc.StatusCode.NOT_FOUND, "was deleted"):
            api.SetCursor(request, timeout=TIMEOUT, metadata=known)
        assert fetch_cursor(api, "c") == -1
        if not metadata_of(api, "orders").partitions:
            create(api, "orders", "orders")


def test_late_group_position_does_not_apply_to_a_recreated_stream(server, api):
    """Older clients store their last position without the creation time of the stream."""
    create(api, "orders", "orders")
    delete(api)
    set_cursor(api, "__group:billing", 11)
    create(api, "orders", "orders")
    assert fetch_cursor(api, "__group:billing") == -1
