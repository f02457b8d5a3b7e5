"""With `clustering.stop.wait`, a server stops when the others can do without it."""

from __future__ import annotations

import signal

from calls import create, publish_many
from servers import Servers, described, until

from liftbridge.proto import api_pb2

WAITS = "the stop waits for the other servers"
# Longer than any test may take: who waits that long has failed.
CONFIG = {"clustering.stop.wait": "10m"}


def test_server_waits_until_the_last_one_is_back(tmp_path):
    with Servers(tmp_path, 3, CONFIG) as three:
        create(three[0].api(), "orders", replicationFactor=3)
        assert three[2].stop() == 0
        three[1].process.send_signal(signal.SIGTERM)
        until(lambda: f"{WAITS}: s2 is down or still starting" in three[1].log)
        # It works as before.
        publish_many(three[1].api(), "orders", [b"value"] * 5, ackPolicy=api_pb2.ALL)
        assert three[1].process.poll() is None
        three[2].start()
        assert three[1].wait_end(60) == 0
        until(lambda: described(three[0].api(), "orders").isr == ["s0", "s2"])


def test_servers_that_all_stop_wait_for_nobody(tmp_path):
    """Also if the first one is gone before the others are told to stop."""
    with Servers(tmp_path, 3, CONFIG) as three:
        create(three[0].api(), "orders", replicationFactor=3)
        publish_many(three[0].api(), "orders", [b"value"] * 5, ackPolicy=api_pb2.ALL)
        assert three[0].stop() == 0
        three[1].process.send_signal(signal.SIGTERM)
        until(lambda: WAITS in three[1].log)
        three[2].process.send_signal(signal.SIGTERM)
        for server in (three[1], three[2]):
            assert server.wait_end(60) == 0
