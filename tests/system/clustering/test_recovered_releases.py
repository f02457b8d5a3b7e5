"""A cluster of each released version is rebuilt from one server, and its former members return unchanged."""

from __future__ import annotations

import os
import shutil

import pytest
import released
from calls import create, nullable, publish, publish_many, read_all
from harness import run_command
from operating import Operator
from servers import Servers, described, until

from liftbridge.proto import api_pb2

pytestmark = pytest.mark.timeout(900)  # the released version may have to be built first

KEY = {"LIFTBRIDGE_ENCRYPTION_KEY": "0123456789abcdef0123456789abcdef"}
VALUES = [b"secret %d" % number for number in range(20)]
CURSOR = {"stream": "orders", "cursorId": "billing"}


@pytest.mark.parametrize("version", released.RELEASES)
def test_released_cluster_is_recovered_from_one_server(tmp_path, version):
    servers = Servers(tmp_path, 3, {"cursors.stream.partitions": 1, "clustering.secret": "secret" * 6})
    *former, survivor = servers[1], servers[2], servers[0]
    for server in servers.all:
        server.environment = released.environment(released.RELEASES[version]) | KEY
    with servers:
        api = survivor.api()
        create(api, "orders", replicationFactor=3, minIsr={"value": 2}, encryption=nullable(True))
        publish_many(api, "orders", VALUES, ackPolicy=api_pb2.ALL)
        api.SetCursor(api_pb2.SetCursorRequest(**CURSOR, offset=7), timeout=10)
        for server in (survivor, *former):
            server.kill()
        done = run_command("recover", str(survivor.data_dir), "--accept-loss", environment=dict(os.environ))
        assert done.status == 0, done
        assert ("never start s1, s2 with the old data" in done.err) == (version == "0.1.0")

        survivor.environment = KEY
        api = survivor.start().api()
        assert [each.value for each in read_all(api, "orders")] == VALUES
        assert api.FetchCursor(api_pb2.FetchCursorRequest(**CURSOR), timeout=10).offset == 7
        assert publish(api, "orders", b"secret new", ackPolicy=api_pb2.ALL).offset == len(VALUES)
        assert not any(b"secret " in each.read_bytes() for each in survivor.data_dir.rglob("*.log"))
        assert not Operator(survivor).Status().upgrade.finished

        if version >= "0.5.0":
            for server in former:
                server.spawn()
            assert [server.wait_end() for server in former] == [11, 11]  # they know that they were dismissed
        elif version != "0.1.0":
            for server in former:
                server.spawn()
            for server in former:
                server.wait_log("delete the file revision")  # it takes itself for an outdated copy
            assert not any(server.is_up for server in former)
            for server in former:
                server.kill()

        # The upgrade is still open, so an earlier release can provide the new members.
        for server in former:
            shutil.rmtree(server.data_dir)
            server.environment = released.environment() | KEY
            server.start()
        until(lambda: len(described(api, "orders").isr) == 3, alive=servers.alive)
