"""A crashed cluster of each release is rebuilt from one server, and its former members return unchanged."""

from __future__ import annotations

import os
import shutil

import frozen
import pytest
import released
from calls import publish, read_all
from erasure_support import KEY
from frozen import FrozenCluster
from harness import run_command
from operating import Operator
from servers import described, until

from liftbridge.proto import api_pb2

pytestmark = pytest.mark.timeout(900)  # the released version may have to be built first


@pytest.mark.sample("0.1.0", "0.9.0")
@pytest.mark.parametrize("version", frozen.versions())
def test_released_cluster_is_recovered_from_one_server(tmp_path, version):
    with FrozenCluster(tmp_path, version, "crashed-cluster") as servers:
        survivor, *former = servers.all
        done = run_command("recover", str(survivor.data_dir), "--accept-loss", environment=dict(os.environ))
        assert done.status == 0, done
        assert ("never start s1, s2 with the old data" in done.err) == (version == "0.1.0")

        api = survivor.start().api()
        (expected,) = servers.expected["streams"]["encrypted"]
        assert frozen.records(read_all(api, "encrypted")) == expected
        assert frozen.cursor_contents(api) == servers.expected["cursors"]
        assert publish(api, "encrypted", b"encrypted 0030", ackPolicy=api_pb2.ALL).offset == len(expected)
        assert not any(b"encrypted 00" in each.read_bytes() for each in survivor.data_dir.rglob("*.log"))
        assert not Operator(survivor).Status().upgrade.finished

        for server in former:
            server.environment = released.environment() | KEY
        if version == released.VERSION:
            for server in former:
                server.spawn()
            assert [server.wait_end() for server in former] == [11, 11]  # they know that they were dismissed

        # The upgrade is still open, so the previous release can provide the new members.
        for server in former:
            shutil.rmtree(server.data_dir)
            server.start()
        until(lambda: len(described(api, "encrypted").isr) == 3, alive=servers.alive)
