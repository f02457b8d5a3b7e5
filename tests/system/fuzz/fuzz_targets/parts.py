"""The frames between servers: parts on their way into a leader's log, and results on their way to a call.

Checked: a frame is handled or raises ValueError, in the layout of this release or of 0.9.0. Each part of a
valid frame gets one result. Whatever results arrive, each request gets one response that protobuf reads, and
no cost remains.

A leader checks only the bounds of the records in a part, so they merely have to be safe to read. Those that
it has translated from the requests in an old part have to be valid.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress

from fuzz_targets import publish, roundtrip
from fuzz_targets.script import Script
from liftbridge._log import CorruptBatchError
from liftbridge.native._wire import (
    FrameWriter,
    LaneTable,
    PublishCallKind,
    parts_from_old,
    parts_to_old,
    results_from_old,
    results_to_old,
)
from liftbridge.proto import api_pb2

INSTRUMENTED = ()
MAX_LENGTH = 2048
WORDS = (*publish.WORDS, b"\1\0\0\0", b"\xff\xff\xff\xff", bytes(16), b"PUBLISH_AGAIN", b"READONLY")

PARTS, RESULTS, OLD_PARTS, OLD_RESULTS = range(4)
VALID = {"value": b"v", "headers": {"a": b"1"}}
REFUSED = {"value": b"v", "headers": {"Nats-TTL": b"soon"}}
COMMON = {"stream": "s", "ackPolicy": "ALL", "producer": 5}
CALLS = (
    (
        PublishCallKind.STREAM_CALL,
        [api_pb2.PublishRequest(**COMMON, **VALID), api_pb2.PublishRequest(stream="s", **REFUSED)],
    ),
    (
        PublishCallKind.BATCH_CALL,
        [api_pb2.PublishBatchRequest(stream="s", messages=[VALID, REFUSED, {}])] * 2,
    ),
    (PublishCallKind.APPEND_CALL, [api_pb2.AppendRequest(**COMMON, key=b"k", events=[VALID] * 2)]),
)


def seeds() -> Iterator[bytes]:
    """The parts of each kind of call, and their results from a leader that commits or resigns."""
    for number, (kind, requests) in enumerate(CALLS):
        _, frame = send(kind, requests)
        yield bytes([PARTS]) + frame
        yield bytes([OLD_PARTS]) + parts_to_old(frame)
        for results in store(frame, is_checked=True), store(frame, commits=False):
            yield bytes([RESULTS, number]) + results
            yield bytes([OLD_RESULTS, number]) + results_to_old(results)


def run(data: bytes) -> None:
    script = Script(data)
    kind = script.number() % 4
    call = CALLS[script.number() % len(CALLS)] if kind in (RESULTS, OLD_RESULTS) else None
    frame = script.rest()
    try:
        if kind == OLD_PARTS:
            frame = parts_from_old(frame, roundtrip.Leader().routes)
        elif kind == OLD_RESULTS:
            frame = results_from_old(frame)
    except ValueError:
        return
    if call is not None:
        answer(*call, frame)
    else:
        results = store(frame, is_checked=kind == OLD_PARTS)
        LaneTable().receive_results(results)
        LaneTable().receive_results(results_from_old(results_to_old(results)))


def send(kind: PublishCallKind, requests: list) -> tuple[roundtrip.Leader, bytes]:
    """Return a server that has forwarded the requests, and its frame."""
    frames: list[bytes] = []
    server = roundtrip.Leader(kind, direct=True)
    server.writer = FrameWriter(frames.append)
    for request in requests:
        server.call.feed(publish.frame(request.SerializeToString()))
    return server, b"".join(frames)


def store(frame: bytes, *, commits: bool = True, is_checked: bool = False) -> bytes:
    """Give a frame to a leader, and return its results. With `is_checked`, its records have to be valid."""
    results: list[bytes] = []
    leader = roundtrip.Leader()
    count = None
    with suppress(ValueError):
        count = leader.receiver.receive(frame, FrameWriter(results.append))
    builder = leader.sink.records.builder
    end = builder.count
    if is_checked:
        assert len(roundtrip.read_back(builder)) == end
    elif end:
        with suppress(CorruptBatchError):
            roundtrip.segment_with(builder).read_frames(0, end, b"", now=1)
    if commits:
        leader.sink.acks.release(end, end, 1)
    else:
        leader.appender.close()
    assert count in (None, len(results))
    assert not leader.sink.acks
    return b"".join(results)


def answer(kind: PublishCallKind, requests: list, frame: bytes) -> None:
    server, _ = send(kind, requests)
    responses = server.call.responses
    with suppress(ValueError):
        server.lanes.receive_results(frame)
    responses.give_up("no result has come")
    assert (responses.outstanding, len(server.lanes), server.lanes.shares.cost) == (0, 0, 0)
    response = api_pb2.PublishBatchResponse if kind is PublishCallKind.BATCH_CALL else api_pb2.PublishResponse
    assert len(publish.answers_of(responses.take_answers(), response)) == len(requests)
