"""One cluster for the tests of a module, which may stop its servers and use any stream names."""

from __future__ import annotations

from collections.abc import Iterator

from calls import TIMEOUT
from harness import SAID_LAST
from operating import Operator
from peer_links import wait_linked
from servers import Servers, metadata, until

from liftbridge.proto import api_pb2, cluster_pb2


def reused(servers: Servers) -> Iterator[Servers]:
    """The body of a fixture: yield the servers running, active, linked, without streams and with empty logs.

    Any of them may be the controller.
    """
    servers.start_together(*(server for server in servers.all if server.process is None))
    api, operator = servers.any_api(), Operator(servers[0])
    for broker in operator.Status().brokers:
        if broker.state == cluster_pb2.DRAINING:
            operator.DrainBroker(broker=broker.id, end=True)
    for stream in metadata(api).streamMetadata:
        api.DeleteStream(api_pb2.DeleteStreamRequest(name=stream.name), timeout=TIMEOUT)
    servers.wait_members(len(servers.all))
    for server in servers.all:
        wait_linked(server)
        # Until then, it could store and ack messages for a new stream on the same subject.
        until(lambda server=server: not any(server.data_dir.glob("streams/*")), retry_on=OSError)
        server.lines.clear()
    yield servers
    for server in servers.all:  # pytest shows this if the test has failed
        print(f"{server.server_id} said last:\n{''.join(server.lines[-SAID_LAST:])}")
