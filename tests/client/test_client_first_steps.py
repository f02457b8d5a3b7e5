"""What a new user tries first either works or fails with the right error."""

import pytest
from calls import fresh

from liftbridge.client import NotFoundError, sync


def test_servers_may_be_a_list_or_separated_by_commas(server):
    for servers in [server.address] * 2, f"{server.address}, {server.address}":
        with sync.connect(servers) as client:
            assert client.metadata().brokers
    with pytest.raises(TypeError, match="localhost:9292"):
        sync.connect(("127.0.0.1", server.grpc_port))


def test_missing_stream_of_a_group_is_not_found(server):
    with sync.connect(server.address) as client:
        with pytest.raises(NotFoundError) as raised, client.consumer(fresh(), streams=[fresh()]):
            pass
    assert "consumer_id" not in str(raised.value)
