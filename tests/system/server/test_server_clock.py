"""Retention on a server whose clock is corrected while it runs."""

import time

import grpc
from calls import create, drain, subscribe, until
from harness import Server

from liftbridge.proto.api_pb2 import PublishRequest

DAY = 86400 * 10**9
# The clock is three days slow while the file exists.
CLOCK = """
import os, time
real_ns = time.time_ns
time.time_ns = lambda: real_ns() - {error} * os.path.exists({file!r})
"""


def values(api):
    messages, status = drain(subscribe(api, "orders", startPosition="EARLIEST", stopPosition="STOP_LATEST"))
    assert status == grpc.StatusCode.RESOURCE_EXHAUSTED
    return [message.value for message in messages]


def test_messages_stored_under_a_slow_clock_are_retained(tmp_path):
    (wrong := tmp_path / "wrong").touch()
    prepare = CLOCK.format(error=3 * DAY, file=str(wrong))
    with Server(tmp_path / "server", prepare=prepare) as server:
        api = server.api()
        create(api, "orders", subject="orders")
        for value in (b"a", b"b"):
            request = PublishRequest(stream="orders", value=value, headers={"Nats-TTL": b"1h"})
            assert api.Publish(request, timeout=30).ack.receptionTimestamp < time.time_ns() - 2 * DAY
        file = server.data_dir / "clock"
        before = file.read_bytes()
        wrong.unlink()
        server.wait_log("the clock of this machine was set forward by 3 days")
        assert values(api) == [b"a", b"b"]
        until(lambda: file.read_bytes() != before)  # the jump is logged before it is stored
        server.stop()
        server.start()
        assert server.log.count("was set forward") == 1
        assert values(server.api()) == [b"a", b"b"]
