"""A reader that reconnects through nginx is told of a deletion that was removed meanwhile."""

from contextlib import ExitStack
from datetime import timedelta

import pytest
from calls import until
from ports import free_port
from proxies import NGINX, documented, fix_ports, running
from servers import Servers

from liftbridge.client import DeletionsMissedError, sync

STREAM = "roles"
SETTINGS = {"streams.compact.tombstone.retention": "100ms", "streams.compact.min.dirty.percent": 0}


def has_removed_deletions(client):
    with client.subscribe(STREAM, start=1) as messages:
        next(messages)
        return messages.deletions_removed


def test_reader_is_told_of_a_deletion_during_an_outage_of_the_proxy(tmp_path):
    port, config = free_port(), documented(NGINX)[0]
    servers = Servers(tmp_path, 1, SETTINGS | {"external.addresses": f"*=127.0.0.1:{port}"})
    fix_ports(servers.all)
    with servers, sync.connect(servers[0].address) as writer, ExitStack() as first_proxy:
        writer.create_stream(
            STREAM,
            keyed=True,
            compact_enabled=True,
            compact_tombstones=True,
            segment_max_bytes=500,
            cleaner_interval=timedelta(milliseconds=100),
        )
        writer.append(STREAM, b"ann", [b"admin"])
        address = first_proxy.enter_context(running(config, port, servers.all, tmp_path / "first"))
        with sync.connect(address) as reader, reader.subscribe(STREAM, start=0) as changes:
            assert next(changes).value == b"admin"
            first_proxy.close()
            for key, value in (b"ann", b""), (b"bob", bytes(500)), (b"eve", bytes(500)):
                writer.append(STREAM, key, [value])
            until(lambda: has_removed_deletions(writer))
            with running(config, port, servers.all, tmp_path / "second"):
                with pytest.raises(DeletionsMissedError):
                    next(changes)
                assert has_removed_deletions(reader)
