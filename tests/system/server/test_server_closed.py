"""What a server keeps closed without being told to: its address, its cluster and its embedded NATS."""

import socket
from contextlib import closing
from urllib.parse import urlsplit

import pytest
from calls import create, publish
from harness import Server
from ports import free_port
from secured import Files, all_rules
from servers import metadata


@pytest.fixture
def files(tmp_path):
    files = Files(tmp_path / "files")
    files.write_policy(*all_rules("admin", "s"))
    return files


def refusal(server):
    """Return the log of a server that does not start."""
    with closing(server):
        server.spawn()
        assert server.wait_end() != 0
        server.wait_log("liftbridge: ")
    return server.log


def test_host_that_is_not_of_this_machine_does_not_open_all_interfaces(tmp_path):
    log = refusal(Server(tmp_path, {"listen": "", "host": "192.0.2.1"}))
    assert "cannot listen on 192.0.2.1:9292" in log and "with the key listen" in log


def test_server_with_authorization_and_no_secret_admits_no_other(tmp_path, files):
    with Server(tmp_path / "first", files.config(clustering_secret="")) as first:
        # This server has a certificate for its host, which would be enough without authorization.
        config = files.config(
            authz=False, nats_servers=[first.nats_url], clustering_raft_bootstrap_seed=False
        )
        with closing(Server(tmp_path / "second", config, embedded=False)) as second:
            second.spawn()
            first.wait_log("has authorization and no clustering.secret, so it admits no other server")
            second.wait_log("waiting for the cluster")
            assert len(metadata(files.api(first, "admin")).brokers) == 1


def test_server_with_authorization_and_no_secret_neither_joins_nor_returns_to_a_cluster(tmp_path, files):
    with Server(tmp_path / "first", files.config(authz=False)) as first:
        joining = {"nats.servers": [first.nats_url], "clustering.raft.bootstrap.seed": False}

        def second(**settings):
            return Server(tmp_path / "second", files.config(**settings) | joining, embedded=False)

        assert "would join a cluster, but with authorization" in refusal(second(clustering_secret=""))
        with second(authz=False) as member:
            assert member.stop() == 0
        assert "a cluster needs clustering.secret" in refusal(second(clustering_secret=""))


def test_embedded_nats_admits_nobody_else_if_grpc_requires_a_login(tmp_path, files):
    config = files.config(nats_embedded=True, nats_embedded_listen=free_port())
    with Server(tmp_path / "server", config, embedded=False) as server:
        api = files.api(server, "admin")
        assert publish(api, create(api, "s")).offset == 0
        url = urlsplit(server.nats_url)
        assert url.hostname == "127.0.0.1"
        with socket.create_connection((url.hostname, url.port), 30) as nats, nats.makefile("rb") as lines:
            lines.readline()
            nats.sendall(b"CONNECT {}\r\nPING\r\n")
            assert b"Authorization Violation" in lines.readline()


def test_login_that_the_embedded_nats_does_not_ask_for_is_refused(tmp_path):
    login = {"nats.user": "u", "nats.password": "p"}
    assert "nats.user would protect nothing" in refusal(Server(tmp_path / "open", login))
    guests = "authorization { users: [{user: u, password: p}, {user: guest}] }\nno_auth_user: guest"
    with Server(tmp_path / "guests", login, nats=guests) as server:
        assert server.stop() == 0
