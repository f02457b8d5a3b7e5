"""A disconnected leader of the cursors stream returns no outdated positions."""

from __future__ import annotations

import sys

import grpc
import pytest
from calls import TIMEOUT
from chaos.network import Network
from servers import described, until

from liftbridge.proto import api_pb2

CURSOR = {"stream": "orders", "cursorId": "c"}


@pytest.fixture
def network(tmp_path):
    with Network(tmp_path, 3, machines=False) as made:
        yield made


def store(server, offset):
    """Set the cursor; whether it was."""
    request = api_pb2.SetCursorRequest(**CURSOR, offset=offset)
    server.api().SetCursor(request, timeout=1)
    return True


@pytest.mark.skipif(sys.platform != "linux", reason="the proxies look into /proc")
def test_disconnected_server_returns_no_old_cursor(network):
    old = network.leader_of("__cursors")
    until(lambda: store(old, 1))
    fetch = api_pb2.FetchCursorRequest(**CURSOR)
    assert old.api().FetchCursor(fetch, timeout=TIMEOUT).offset == 1
    others = [server for server in network.all if server is not old]
    for other in others:
        network.proxies.cut(old.server_id, other.server_id)
        network.proxies.cut(other.server_id, old.server_id)
    leader = until(lambda: described(network.api(others[0]), "__cursors").leader.replace(old.server_id, ""))
    until(lambda: store(network.named(leader), 2))
    with pytest.raises(grpc.RpcError):
        old.api().FetchCursor(fetch, timeout=TIMEOUT)
    network.proxies.heal_all()
    assert until(lambda: network.leader_of("__cursors").api().FetchCursor(fetch, timeout=1).offset) == 2
