"""A full disk, with a small file system in a separate mount namespace."""

import errno
import logging
import os

import grpc
import pytest
from calls import TIMEOUT, create, publish, read_all, refused, subscribe, take, until
from harness import Server
from small_disk import DISK_BYTES, MIB, Disk

from liftbridge.broker.datadir import reserve
from liftbridge.broker.datadir.free_space import DiskSpaceMonitor
from liftbridge.client import sync
from liftbridge.proto import api_pb2

REFUSED = "the partition leader could not store the message"


@pytest.fixture
def disk(tmp_path):
    if os.uname().sysname != "Linux":
        pytest.skip("mount namespaces are Linux's")
    disk = Disk(tmp_path / "disk")
    yield disk
    disk.close()


@pytest.fixture
def make(disk, tmp_path):
    """A function that makes a server whose data is on the disk."""
    servers = []

    def make(**config):
        server = Server(tmp_path / "server", config, prepare=disk.prepare)
        server.data_dir = disk.mounted / "data"
        servers.append(server)
        return server

    yield make
    for server in servers:
        server.close()


def publish_each(api, stream, values):
    """Publish in one call; returns the values that were acked and those that were refused."""
    requests = (
        api_pb2.PublishRequest(stream=stream, value=value, correlationId=str(number))
        for number, value in enumerate(values)
    )
    acked, failed = [], []
    for response in api.PublishAsync(requests, timeout=TIMEOUT):
        value = values[int(response.correlationId or response.ack.correlationId)]
        (failed if response.HasField("asyncError") else acked).append(value)
    assert len(acked) + len(failed) == len(values)
    return acked, failed


# -- the floor -----------------------------------------------------------------------------------------


def test_messages_are_refused_below_the_minimum_free_space(make, disk):
    server = make(**{"streams.disk.min.free": 16 * MIB}).start()
    api = server.api()
    create(api, "orders")
    publish(api, "orders", b"before")
    follower = subscribe(api, "orders", startPosition="EARLIEST")
    assert take(follower, 1)[0].value == b"before"

    disk.leave(10 * MIB)
    server.wait_log("ERROR liftbridge.disk")
    with refused(grpc.StatusCode.UNKNOWN, f"{REFUSED}: the disk of the server has"):
        publish(api, "orders", b"refused")
    assert publish_each(api, "orders", [b"refused"] * 3) == ([], [b"refused"] * 3)
    assert [message.value for message in read_all(api, "orders")] == [b"before"]
    create(api, "more")
    with refused(grpc.StatusCode.UNKNOWN, "streams.disk.min.free"):
        publish(api, "more")
    api.DeleteStream(api_pb2.DeleteStreamRequest(name="more"), timeout=TIMEOUT)

    assert server.stop() == 0
    api = server.start().api()
    assert [message.value for message in read_all(api, "orders")] == [b"before"]
    with refused(grpc.StatusCode.UNKNOWN, "streams.disk.min.free"):
        publish(api, "orders", b"refused")
    follower = subscribe(api, "orders", startPosition="NEW_ONLY")

    disk.leave(40 * MIB)
    server.wait_log("WARN  liftbridge.disk")
    assert publish(api, "orders", b"after").offset == 1
    assert take(follower, 1)[0].value == b"after"
    assert server.stop() == 0
    assert server.log.count("ERROR liftbridge.disk") == 2, "one line for each time that it began"
    assert server.log.count("WARN  liftbridge.disk") == 1


def test_flood_of_messages_leaves_the_minimum_free_space(make, disk):
    """Free space is checked after a number of stored bytes, not only periodically."""
    floor = 32 * MIB
    server = make(**{"streams.disk.min.free": floor, "streams.sync.policy": "never"}).start()
    api = server.api()
    create(api, "orders")
    values = [bytes([number]) * 200_000 for number in range(250)]
    acked, failed = publish_each(api, "orders", values)
    assert failed, "more was published than there is room for"
    assert disk.free > floor - 4 * MIB
    assert [message.value for message in read_all(api, "orders")] == acked
    assert server.stop() == 0


def test_storing_resumes_at_a_tenth_above_the_minimum(disk, caplog):
    space = DiskSpaceMonitor(disk.path, 16 * MIB)
    assert not space.low
    for free, low in [(15, True), (17, True), (15, True), (18, False), (17, False), (15, True)]:
        disk.leave(free * MIB)
        space.look()
        assert (space.low, space.free) == (low, free * MIB)
    levels = [record.levelno for record in caplog.records]
    assert levels == [logging.ERROR, logging.WARNING, logging.ERROR]
    assert all(
        str(free * MIB) in r.getMessage() for free, r in zip([15, 18, 15], caplog.records, strict=True)
    )


def test_stored_bytes_trigger_the_next_check(disk):
    space = DiskSpaceMonitor(disk.path, 16 * MIB)
    disk.leave(MIB)
    space.stored(MIB - 1)
    assert not space.low
    space.stored(1)
    assert space.low


def test_failing_check_is_logged_once_and_keeps_the_last_result(tmp_path, caplog):
    (directory := tmp_path / "data").mkdir()
    space = DiskSpaceMonitor(directory, 0)
    free = space.free
    directory.rmdir()

    space.look()
    space.look()

    assert (space.free, space.low) == (free, False)
    assert caplog.text.count("cannot be determined") == 1


def test_reserve_is_released_until_a_write_fits(disk):
    file = disk.path / reserve.RESERVE_FILE
    reserve.fill(disk.path)
    disk.leave(0)

    def write(size):
        reserve.write_with_reserve(disk.path, lambda: (disk.path / "journal").write_bytes(bytes(size)))

    write(3 * reserve.STEP_BYTES)
    assert file.stat().st_size == reserve.RESERVE_BYTES - 3 * reserve.STEP_BYTES

    with pytest.raises(OSError, match=os.strerror(errno.ENOSPC)):
        write(2 * reserve.RESERVE_BYTES)
    assert file.stat().st_size == 0


def test_default_minimum_fits_a_small_disk(disk):
    assert DiskSpaceMonitor(disk.path).min_free == DISK_BYTES // 20
    assert DiskSpaceMonitor(disk.path, 5).min_free == 5


def test_no_message_is_refused_without_a_minimum(disk):
    disk.leave(0)
    space = DiskSpaceMonitor(disk.path, 0)
    space.look()
    space.stored(1 << 40)
    assert not space.low


# -- full to the last byte -----------------------------------------------------------------------------


@pytest.mark.parametrize("policy", ["always", "never"])
def test_full_disk_refuses_only_messages_without_space(make, disk, policy):
    server = make(**{"streams.disk.min.free": 0, "streams.sync.policy": policy}).start()
    api = server.api()
    create(api, "orders")
    create(api, "rolls", segmentMaxBytes=api_pb2.NullableInt64(value=100_000))
    values = [b"%d:" % number + b"x" * 20_000 for number in range(150)]
    stored = {name: publish_each(api, name, values[:50])[0] for name in ("orders", "rolls")}
    assert [len(stored[name]) for name in stored] == [50, 50]

    disk.leave(MIB)
    for name in stored:
        acked, failed = publish_each(api, name, values)
        assert failed
        stored[name] += acked
    assert len(stored["orders"]) > 50, "a batch that fits is stored"
    assert disk.free < 300_000, "there is no room for a whole batch, which is 256 KiB and a message at most"
    for name in stored:
        assert [message.value for message in read_all(api, name)] == stored[name]
        server.wait_log(f"{name}/0 cannot store messages and refuses them")

    disk.leave(30 * MIB)
    for name in stored:
        acked, failed = publish_each(api, name, values[:20])
        assert (len(acked), failed) == (20, [])
        stored[name] += acked
        server.wait_log(f"{name}/0 stores messages again")
    server.kill()
    api = server.start().api()
    for name in stored:
        assert [message.value for message in read_all(api, name)] == stored[name]
    assert server.stop() == 0


def test_server_starts_on_a_full_disk_and_a_lower_limit_frees_it(make, disk):
    server = make().start()
    create(server.api(), "orders")
    values = [b"%d:" % number + b"x" * 200_000 for number in range(100)]
    assert publish_each(server.api(), "orders", values)[0] == values
    assert server.stop() == 0
    disk.leave(0)
    server.start()
    with sync.connect(server.address) as client:
        client.cluster.edit_stream("orders", retention_max_bytes=16 * MIB)
    until(lambda: disk.free > 4 * MIB)
    kept = [message.value for message in read_all(server.api(), "orders")]
    assert 50 < len(kept) < 80 and kept == values[-len(kept) :]
    assert server.stop() == 0


def test_space_freed_by_retention_is_used(make, disk):
    """If the retention limits fit the disk, a full partition recovers by itself."""
    server = make(**{"streams.disk.min.free": 16 * MIB, "streams.sync.policy": "never"}).start()
    api = server.api()
    create(
        api,
        "orders",
        segmentMaxBytes=api_pb2.NullableInt64(value=MIB),
        retentionMaxBytes=api_pb2.NullableInt64(value=4 * MIB),
        cleanerInterval=api_pb2.NullableInt64(value=100),
    )
    disk.leave(18 * MIB)
    _, failed = publish_each(api, "orders", [b"x" * 200_000] * 20)
    server.wait_log("ERROR liftbridge.disk")
    assert failed
    disk.leave(22 * MIB)
    server.wait_log("WARN  liftbridge.disk")
    assert publish(api, "orders", b"after").offset > 0
    assert server.stop() == 0
