"""A stream that commits nothing: it requires two in-sync replicas, and one of their servers has stopped."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from calls import TIMEOUT, create
from harness import Server
from servers import described, until

from liftbridge.proto import api_pb2


def create_uncommitted(server: Server, directory: Path, **fields: Any) -> str:
    """Create such a stream, led by `server`, and return its name. The other server has its data in
    `directory`."""
    config = {"nats.servers": [server.nats_url], "clustering.raft.bootstrap.seed": False}
    follower = Server(directory, config, embedded=False)
    follower.start()
    api = server.api()
    until(lambda: len(api.FetchMetadata(api_pb2.FetchMetadataRequest(), timeout=TIMEOUT).brokers) == 2)
    name = ""
    while not name or described(api, name).leader == follower.server_id:  # they lead equally many
        name = create(api, replicationFactor=2, minIsr=api_pb2.NullableInt32(value=2), **fields)
    assert follower.stop() == 0  # unlike a kill, this needs no session timeout to be noticed
    until(lambda: len(described(api, name).isr) == 1)
    return name
