"""Checks that a server or a cluster has everything that tests/frozen_releases/freeze.py has stored."""

from __future__ import annotations

from functools import partial

import frozen
import pytest
from calls import publish, subscribe
from queue_calls import Worker, call, wait_figures
from servers import described, until

from liftbridge.client import ConflictError, sync

CLEANED = {"compacted": 7, "limited": 10}  # how many of their newest messages the cleaner never removes


def assert_streams(found, expected):
    """Compare two results of `frozen.stream_contents`."""
    assert found.keys() == expected.keys()
    for name, partitions in expected.items():
        if name in CLEANED:
            assert found[name][0][-CLEANED[name] :] == partitions[0][-CLEANED[name] :], name
            assert [each for each in found[name][0] if each not in partitions[0]] == [], name
        else:
            assert found[name] == partitions, name


def assert_contents(server, expected, *, is_paused=True):
    """The streams, messages and cursors are as the release has reported them. This resumes `paused`."""
    api = server.api()
    assert (described(api, "paused").paused, described(api, "readonly").readonly) == (is_paused, True)
    until(lambda: subscribe(api, "paused", resume=True)).cancel()
    # Other servers of a cluster may still be taking over their partitions.
    for name, partitions in expected["streams"].items():
        for number in range(len(partitions)):
            until(partial(subscribe, api, name, partition=number)).cancel()
    assert_streams(until(lambda: frozen.stream_contents(api)), expected["streams"])
    assert until(lambda: frozen.cursor_contents(api)) == expected["cursors"]


def assert_queue_continues(api, stream):
    """The queue of `jobs`, or of a copy of it, delivers only the two jobs that were waiting."""
    with Worker(api, stream) as worker:
        assert worker.offsets(2) == [2, 3]
        wait_figures(api, stream, dead=1, delayed=1, waiting=2)


def assert_features_continue(server, version):
    """Settings, groups, queues and indexes go on where the release has stopped. This changes the data."""
    checks = (
        ("0.1.0", _check_settings),
        ("0.1.0", _check_groups),
        ("0.3.0", _check_ids_and_subjects),
        ("0.3.0", _check_queue),
        ("0.4.0", _check_paused_queue),
        ("0.5.0", _check_erased_id),
        ("0.5.0", _check_keyed_stream),
        ("0.6.0", _check_ordered_queue),
        ("0.8.0", _check_skipped_message),
    )
    with sync.connect(server.address) as client:
        for first, check in checks:
            if frozen.is_since(version, first):
                check(client, server.api())


def _settings(client, stream):
    return client.cluster.streams([stream])[stream].settings


def _check_settings(client, api):
    assert _settings(client, "compacted").compact_enabled
    assert _settings(client, "limited").retention_max_messages == 10
    assert _settings(client, "encrypted").encryption
    assert _settings(client, "checked").optimistic_concurrency_control
    assert [_settings(client, name).compression for name in ("lz4", "zstd")] == ["lz4", "zstd"]
    for stream in "encrypted", "zstd", "paused":
        assert publish(api, stream, b"new", ackPolicy="ALL").offset == 30


def _check_groups(client, api):
    first_offsets = {}
    with client.consumer("billing", streams=["plain"], start="earliest") as messages:
        while len(first_offsets) < 3:
            message = next(messages)
            first_offsets.setdefault(message.partition, message.offset)
    assert first_offsets == {0: 5, 1: 6, 2: 7}


def _check_ids_and_subjects(client, api):
    ack = client.publish("numbered", b"again", headers={"Nats-Msg-Id": b"3"})
    assert (ack.offset, ack.duplicate) == (3, True)
    assert client.publish_to_subject("more.x", b"by the second subject").stream == "numbered"


def _check_queue(client, api):
    assert_queue_continues(api, "jobs")
    (dead,) = call(api, "ListDeadJobs", stream="jobs", group="g").jobs
    assert (dead.offset, dead.reason) == (1, "ann-at-example")


def _check_paused_queue(client, api):
    assert [queue.paused for queue in client.cluster.queues("held")] == [True]
    assert _settings(client, "held").nats_plain


def _check_erased_id(client, api):
    assert client.publish("numbered", b"again", headers={"Nats-Msg-Id": b"2"}).duplicate


def _check_keyed_stream(client, api):
    history = client.history("events", b"order 1")
    assert [(each.value, each.continued) for each in history] == [
        (b"%d %s" % (number, part), part == b"begins")
        for number in (1, 5, 9)
        for part in (b"begins", b"ends")
    ]
    with pytest.raises(ConflictError):
        client.append("events", b"order 1", [b"outdated"], after=history[1].offset)
    client.append("events", b"order 1", [b"next"], after=history[-1].offset)


def _check_ordered_queue(client, api):
    assert _settings(client, "ordered").nats_copies is False
    with Worker(api, "ordered", ordered=True) as worker:
        assert worker.offsets(1) == [2]
        assert worker.has_no_jobs()
        worker.settle(done=[2])
        assert worker.offsets(1) == [3]


def _check_skipped_message(client, api):
    with client.consumer("picky", streams=["lz4"]) as messages:
        assert [next(messages).offset for _ in range(3)] == [1, 2, 4]
