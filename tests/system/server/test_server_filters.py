"""Filters as any gRPC client sees them: what is sent, the confirmation, position reports, refusals."""

from __future__ import annotations

import contextlib
import threading

import grpc
import pytest
import trio
from calls import create, drain, partition_metadata, publish, refused, subscribe, take, until
from harness import Server
from raw_peers import RawNats

from liftbridge.broker.partitions.reading.scans import REPORT_OFFSETS, FilteredScan
from liftbridge.proto import api_pb2
from liftbridge.protocol.filters import SubscriptionFilter

pytestmark = pytest.mark.quick

ALL = {"startPosition": api_pb2.EARLIEST, "stopPosition": api_pb2.STOP_LATEST}
MANY = 3 * REPORT_OFFSETS
# So many that the server reads in a worker thread.
SLOW = [f"none.{number}.*" for number in range(20)]


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with Server(tmp_path_factory.mktemp("server"), {"streams.sync.policy": "never"}) as running:
        yield running


@pytest.fixture(scope="module")
def api(server):
    return server.api()


@pytest.fixture(scope="module")
def long(server, api):
    """A stream of which only the first and the last message have a key."""
    name = create(api)
    publish(api, name, b"first", key=b"k")
    with contextlib.closing(RawNats(server.nats_url)) as nats:
        nats.socket.sendall(b"PUB %s 50\r\n%s\r\n" % (name.encode(), b"x" * 50) * (MANY - 2))
        nats.sync()
    until(lambda: partition_metadata(api, name).newestOffset == MANY - 2)
    publish(api, name, b"last", key=b"k")
    return name


def test_only_a_filter_is_confirmed(api):
    name = create(api)
    for fields, confirmed in (({}, None), ({"keys": [b"k"]}, "1"), ({"headerNames": ["h"]}, "1")):
        call = subscribe(api, name, **fields)
        assert dict(call.initial_metadata()).get("liftbridge-filter") == confirmed
        call.cancel()


def test_a_client_that_asks_for_no_reports_gets_only_messages(api, long):
    found, status = drain(subscribe(api, long, keys=[b"k"], **ALL))
    assert ([message.value for message in found], status) == (
        [b"first", b"last"],
        grpc.StatusCode.RESOURCE_EXHAUSTED,
    )


@pytest.mark.parametrize("subjects", [[], SLOW], ids=["in the loop", "in a thread"])
@pytest.mark.parametrize("reverse", [False, True])
def test_reports_account_for_every_offset(api, long, reverse, subjects):
    positions = {"startPosition": api_pb2.LATEST, "reverse": True} if reverse else ALL
    subjects = [*subjects, long]
    found, _ = drain(subscribe(api, long, keys=[b"k"], subjects=subjects, reportSkipped=True, **positions))
    reports = [message for message in found if message.skipped]
    assert [message.value for message in found if message.key] == [b"first", b"last"][:: -1 if reverse else 1]
    assert all(found[found.index(report) - 1].ByteSize() == 0 for report in reports)
    assert len(reports) >= 3
    assert sum(report.skipped for report in reports) == MANY - 2
    offsets = [message.offset for message in found if message.ByteSize()]
    assert offsets == sorted(offsets, reverse=reverse)
    assert offsets[-1] == (0 if reverse else MANY - 1)
    times = [message.timestamp for message in found if message.ByteSize()]
    assert times == sorted(times, reverse=reverse)


@pytest.mark.parametrize("subjects", [[], SLOW], ids=["in the loop", "in a thread"])
def test_a_quiet_subscription_reports_its_position(api, subjects):
    name = create(api)
    call = subscribe(api, name, keys=[b"k"], subjects=[*subjects, name], reportSkipped=True)
    ack = publish(api, name, b"other")
    empty, report = take(call, 2)
    assert empty.ByteSize() == 0
    assert report == api_pb2.Message(offset=0, skipped=1, timestamp=ack.receptionTimestamp)
    publish(api, name, b"this", key=b"k")
    assert next(call).value == b"this"
    call.cancel()


def test_newest_only_sends_one_message(api, long):
    search = {"startPosition": api_pb2.LATEST, "reverse": True, "newestOnly": True}
    for fields, offset in (({}, MANY - 1), ({"keys": [b""]}, MANY - 2), ({"subjects": [">"]}, MANY - 1)):
        assert [message.offset for message in drain(subscribe(api, long, **search, **fields))[0]] == [offset]


async def test_a_pass_of_the_event_loop_has_one_read_of_all_scans():
    reads = []

    def read(*, nowait):
        reads.append(nowait)
        return b"", 0

    async def search():
        scan = FilteredScan(SubscriptionFilter.of(keys=[b"none"]), reports=False)
        while True:
            await scan.read(read, 1_000_000)

    passes = 100
    async with trio.open_nursery() as nursery:
        for _ in range(50):
            nursery.start_soon(search)
        for _ in range(passes):
            await trio.lowlevel.checkpoint()
        nursery.cancel_scope.cancel()
    assert passes // 2 <= len(reads) <= passes


async def test_a_filter_with_many_comparisons_reads_outside_of_the_event_loop():
    scan = FilteredScan(SubscriptionFilter.of(SLOW), reports=False)
    assert await scan.read(lambda: (b"", threading.get_ident()), 1) != (b"", threading.get_ident())


@pytest.mark.parametrize(
    ("fields", "text"),
    [
        ({"newestOnly": True}, "set reverse"),
        ({"subjects": [""]}, "empty token"),
        ({"subjects": ["a.>.b"]}, "before its last token"),
        ({"subjects": ["a b"]}, "no blanks"),
        ({"subjects": ["a" * 2049]}, "longer than 2048"),
        ({"subjects": [f"{number}.*" for number in range(257)]}, "at most 256 are allowed"),
        ({"keys": [b"k"] * 10_001}, "at most 10,000 are allowed"),
        ({"headerNames": [str(number) for number in range(65)]}, "at most 64 are allowed"),
    ],
)
def test_an_invalid_filter_is_refused_before_the_handshake(api, long, fields, text):
    with refused(grpc.StatusCode.INVALID_ARGUMENT, text):
        subscribe(api, long, **fields)
