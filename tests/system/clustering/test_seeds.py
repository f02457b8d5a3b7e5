"""Several seeds that start together on a real NATS server."""

from __future__ import annotations

import contextlib

from harness import Nats, Server
from servers import metadata, until


def test_seeds_that_start_before_nats_form_one_cluster(tmp_path):
    with contextlib.ExitStack() as stack:
        nats = stack.enter_context(Nats(tmp_path / "nats"))
        nats.stop()
        servers = []
        for number in range(3):
            config = {"nats.servers": [nats.url], "clustering.server.id": f"s{number}"}
            server = Server(tmp_path / f"server{number}", config, embedded=False)
            stack.callback(server.close)
            server.spawn()
            servers.append(server)
        for server in servers:
            server.wait_log("NATS")  # each looks for it
        nats.start()
        for server in servers:
            server.wait_up()
        assert sum(server.log.count("creating cluster") for server in servers) == 1
        for api in [server.api() for server in servers]:
            until(lambda api=api: len(metadata(api).brokers) == 3)
