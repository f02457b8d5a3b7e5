"""The cluster behind one address really has no other way in."""

import socket

import pytest
from one_address import OneAddress
from servers import metadata


def test_every_advertised_address_refuses_connections(tmp_path):
    with OneAddress(tmp_path) as server:
        brokers = metadata(server.api()).brokers
        assert len(brokers) == 3
        for broker in brokers:
            assert broker.host == "127.0.0.1"
            with socket.socket() as probe, pytest.raises(ConnectionRefusedError):
                probe.connect((broker.host, broker.port))
    assert all(each.process is None for each in (server, *server.hidden))
