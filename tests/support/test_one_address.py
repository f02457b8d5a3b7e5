"""The clusters behind one address really have no other way in."""

import socket

import pytest
from one_address import OneAddress, UnreachableServers
from servers import metadata


def check_unreachable(server):
    brokers = metadata(server.api()).brokers
    assert len(brokers) == 3
    for broker in brokers:
        assert broker.host == "127.0.0.1"
        with socket.socket() as probe, pytest.raises(ConnectionRefusedError):
            probe.connect((broker.host, broker.port))


def test_stand_in_for_a_server_advertises_only_refusing_addresses(tmp_path):
    with OneAddress(tmp_path) as server:
        check_unreachable(server)
    assert all(each.process is None for each in (server, *server.hidden))


def test_stand_in_for_a_cluster_advertises_only_refusing_addresses(tmp_path):
    with UnreachableServers(tmp_path, 3) as servers:
        check_unreachable(servers[0])
