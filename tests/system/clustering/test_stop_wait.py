"""With `clustering.stop.wait`, a server stops when the others can do without it."""

from __future__ import annotations

import signal

import pytest
from calls import create, publish_many
from reuse import reused
from servers import NO_FAILOVER, Servers, constants, described, until

from liftbridge.proto import api_pb2

WAITS = "the stop waits for the other servers"
# Longer than any test may take: who waits that long has failed.
CONFIG = {**NO_FAILOVER, "clustering.stop.wait": "10m"}
OFTEN = constants("broker.cluster.stop_wait", POLL_INTERVAL=0.1)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Servers(tmp_path_factory.mktemp("cluster"), 3, CONFIG, prepare=OFTEN) as servers:
        yield servers


@pytest.fixture
def three(cluster):
    yield from reused(cluster)


def test_server_waits_until_the_last_one_is_back(three):
    create(three[0].api(), "orders", replicationFactor=3)
    assert three[2].stop() == 0
    three.wait_in_sync("orders", 2)
    three[1].process.send_signal(signal.SIGTERM)
    until(lambda: f"{WAITS}: s2 is down or still starting" in three[1].log)
    # It works as before.
    publish_many(three[1].api(), "orders", [b"value"] * 5, ackPolicy=api_pb2.ALL)
    assert three[1].process.poll() is None
    three[2].start()
    assert three[1].wait_end(60) == 0
    until(lambda: described(three[0].api(), "orders").isr == ["s0", "s2"])


def test_servers_that_all_stop_wait_for_nobody(three):
    """Also if the first one is gone before the others are told to stop."""
    create(three[0].api(), "orders", replicationFactor=3)
    publish_many(three[0].api(), "orders", [b"value"] * 5, ackPolicy=api_pb2.ALL)
    assert three[0].stop() == 0
    three.wait_in_sync("orders", 2)
    three[1].process.send_signal(signal.SIGTERM)
    until(lambda: WAITS in three[1].log)
    three[2].process.send_signal(signal.SIGTERM)
    for server in (three[1], three[2]):
        assert server.wait_end(60) == 0
