"""The producers of the libraries, at one server whose link the tests break."""

import threading
from contextlib import suppress

import client_builds
import pytest
from calls import create, partition_metadata
from harness import Server
from sdk_drivers import Drivers, built_languages, stored, violations
from sdk_pipelines import CLIENT

PADDING = 2000  # more than all the pings and window updates of a test


def test_close_flushes(drivers, api):
    stream = create(api, partitions=3)
    producer = drivers.start("produce", stream=stream)
    producer.send(3000)
    producer.close()
    assert not producer.failed()
    assert violations(producer, stored(api, stream, 3), 3) == {}


def test_refused_and_too_large_messages_fail_alone(language, tmp_path):
    """The limit of a request is below the size of a full batch, so the producer also has to split batches."""
    limits = {"clustering.replication.max.bytes": 100_000, "limits.request.max.bytes": 300_000}
    with Server(tmp_path / "server", limits) as server, Drivers(language, tmp_path) as drivers:
        stream = create(api := server.api())
        producer = drivers.start("produce", servers=server.address, stream=stream)
        bad = []
        for size in (150_000, 400_000, 5_000_000):  # beyond a message, a request, and gRPC's usual limit
            producer.send(100, padding=10_000)
            bad += producer.send(padding=size)
        producer.send(100)
        producer.close()
        log = stored(api, stream)
    assert producer.failed() == dict.fromkeys(bad, ("MESSAGE_TOO_LARGE", "permanent"))
    assert violations(producer, log) == {}
    assert len(log) == 400


def test_compression_shrinks_the_requests(drivers, api, server, relay):
    stream = create(api)
    producer = drivers.start("produce", servers=relay.addresses[0], stream=stream, compression=1)
    producer.send(200, padding=10_000)
    producer.close()
    assert not producer.failed()
    assert violations(producer, stored(api, stream)) == {}
    assert relay.passed(CLIENT, server.server_id) < 200 * 10_000 / 10


def test_full_buffer_blocks_the_caller(drivers, api, server, relay):
    """Without answers, only the delivery timeout makes room. An unbounded producer takes everything."""

    def write():
        with suppress(BrokenPipeError):
            for _ in range(200):
                producer.send(10, key_prefix="k" * 10_000)  # so the pipe and the driver's reader hold few

    def has_made_room():
        assert len(producer.sent) - producer.answered() < 1500  # Node's line reader keeps up to 1,024 lines
        return producer.answered() > 1

    arguments = {"servers": relay.addresses[0], "buffer": 200_000, "timeout_ms": 2000}
    producer = drivers.start("produce", stream=create(api), **arguments)
    producer.send()  # a Python client needs an answer to start
    producer.wait_answered()
    relay.swallow(server.server_id, CLIENT)
    writer = threading.Thread(target=write)
    writer.start()
    try:
        producer.wait(has_made_room)
    finally:
        producer.kill()
        writer.join()


def test_delivery_timeout_fails_what_is_unanswered_and_the_producer_continues(drivers, api, server, relay):
    def is_acked():
        (value,) = producer.send()
        producer.wait_answered()
        return value not in producer.failed()

    stream = create(api)
    producer = drivers.start("produce", servers=relay.addresses[0], stream=stream, timeout_ms=2000)
    producer.wait(is_acked)  # on a loaded machine, any message can time out
    relay.swallow(CLIENT, server.server_id)
    (value,) = producer.send()
    producer.wait_answered()
    assert producer.failed()[value][0] == "OUTCOME_UNKNOWN"
    relay.heal_all()
    producer.wait(is_acked)
    producer.close()
    assert violations(producer, stored(api, stream)) == {}


@pytest.fixture(name="lose")
def _lose(drivers, api, server, relay):
    """A function that loses a request or its response, breaks the connection, and returns the violations."""

    def lose(what, built=None):
        stream = create(api)
        producer = drivers.start("produce", built, servers=relay.addresses[0], stream=stream)
        producer.send(20)
        producer.wait_answered()
        way = (CLIENT, server.server_id) if what == "request" else (server.server_id, CLIENT)
        before = relay.lost(*way)
        relay.swallow(*way)
        producer.send(padding=PADDING)
        if what == "request":
            producer.wait(lambda: relay.lost(*way) > before + PADDING)
        else:
            producer.wait(lambda: partition_metadata(api, stream).newestOffset == 20)
        relay.reset(*way)
        relay.heal_all()
        producer.wait_answered()
        producer.kill()
        assert not producer.failed()
        return violations(producer, stored(api, stream))

    return lose


@pytest.mark.parametrize("what", ["request", "response"])
def test_message_is_stored_once_after_the_loss_of_its(what, lose):
    assert lose(what) == {}


@built_languages
def test_planted_bugs_are_found(language, lose):
    found = {}
    for name, built in client_builds.planted_libraries(language).items():
        # A producer that renumbers could wait forever after a lost request, so that comes second.
        found[name] = lose("response", built).keys() & {"repeated"} or lose("request", built).keys()
    assert all(found.values()), found
    assert {"lost", "repeated"} <= set().union(*found.values()), found
