"""Retention on a server whose clock is corrected while it runs."""

import os

import grpc
from calls import create, drain, subscribe
from harness import Server

from liftbridge.proto.api_pb2 import PublishRequest

# The clock is wrong by as many seconds as the file beside this module says.
CLOCK = """
import pathlib, time
wrong, real_ns = pathlib.Path(__file__).with_name("wrong"), time.time_ns
time.time_ns = lambda: real_ns() + int(wrong.read_text()) * 10**9
"""


def values(api):
    messages, status = drain(subscribe(api, "orders", startPosition="EARLIEST", stopPosition="STOP_LATEST"))
    assert status == grpc.StatusCode.RESOURCE_EXHAUSTED
    return [message.value for message in messages]


def test_messages_stored_under_a_slow_clock_are_retained(tmp_path):
    (tmp_path / "sitecustomize.py").write_text(CLOCK)
    wrong = tmp_path / "wrong"
    wrong.write_text(str(-3 * 86400))
    path = os.pathsep.join([str(tmp_path), os.environ.get("PYTHONPATH", "")])
    with Server(tmp_path / "server", environment={"PYTHONPATH": path}) as server:
        api = server.api()
        create(api, "orders", subject="orders")
        for value in (b"a", b"b"):
            request = PublishRequest(stream="orders", value=value, headers={"Nats-TTL": b"1h"})
            api.Publish(request, timeout=30)
        wrong.write_text("0")
        server.wait_log("the clock of this machine was set forward by 3 days")
        assert values(api) == [b"a", b"b"]
        server.stop()
        server.start()
        assert server.log.count("was set forward") == 1
        assert values(server.api()) == [b"a", b"b"]
