"""Erasures with a login that has few permissions, and in a cluster whose upgrade is unfinished."""

from __future__ import annotations

import pytest
import released
from cli_support import CONFIG, cli
from erasure_support import back_up_here, files_with, secret
from harness import Server
from queue_support import GROUP, counted
from secured import Files
from servers import NO_FAILOVER, Servers, until

from liftbridge.admin.errors import ExitStatus
from liftbridge.client import sync


@pytest.mark.parametrize("command", [("delete-message", "jobs", "0"), ("erase-key", "jobs", "ann")])
def test_permission_for_a_stream_erases_its_dead_letters(tmp_path, command):
    files = Files(tmp_path / "files")
    on_letters = ("Subscribe", "FetchPartitionMetadata")
    owned = ("CreateStream", "RecordSubject", "Publish", "SetCursor", "DeleteMessages", *on_letters)
    files.write_policy(
        *(f"p, {who}, *, FetchMetadata" for who in ("owner", "eraser", "reader")),
        *(f"p, owner, {name}, {each}" for name in ("jobs", "jobs.dead") for each in owned),
        f"p, owner, {GROUP}, JoinConsumerGroup",
        "p, owner, *, DescribeQueues",
        "p, eraser, jobs, DeleteMessages",
        *(f"p, reader, jobs.dead, {each}" for each in ("DeleteMessages", *on_letters)),
    )
    tokens = {who: files.add_token(who) for who in ("owner", "eraser", "reader")}
    ca, value = files.directory / "ca.pem", secret()
    config = CONFIG | files.config(tls_client_auth_enabled=False, tls_client_authz_tokens=str(files.tokens))

    def erase(who, status):
        login = {"LIFTBRIDGE_CLIENT_TOKEN": tokens[who], "LIFTBRIDGE_CLIENT_TLS_CA": str(ca)}
        return cli(server, "stream", *command, status=status, **login).err

    with Server(tmp_path / "server", config) as server:
        with sync.connect(server.address, tls=sync.tls_context(ca=ca), token=tokens["owner"]) as client:
            client.create_stream("jobs")
            client.publish("jobs", value, key=b"ann")
            with client.queue("jobs", group=GROUP) as jobs:
                next(jobs).reject("bad")
            counted(client, "jobs", GROUP, dead_letters=1)
        assert "DeleteMessages" in erase("reader", ExitStatus.DENIED)
        assert files_with(server, value)
        assert "are erased too" in erase("eraser", ExitStatus.OK)
        assert not files_with(server, value)


@pytest.mark.timeout(900)  # the released version may have to be built first
def test_erased_keys_are_restored_into_a_cluster_that_can_still_roll_back(shared, s3, tmp_path):
    url, file = "s3://bucket/unfinished", str(tmp_path / "backup")
    older = released.environment()
    with sync.connect(shared.address) as client:
        client.create_stream("people")
        for key in b"ann", b"bob":
            client.publish("people", b"of " + key, key=key)
        back_up_here(shared, url, "people")
        client.cluster.erase_key("people", b"ann")
        client.publish("people", b"new", key=b"ann")
    back_up_here(shared, url, "people")
    cli(shared, "backup", "people", "-o", file)

    def values(server, name):
        with (
            sync.connect(server.address) as client,
            client.subscribe(name, start="earliest", stop="latest") as messages,
        ):
            return [each.value for each in messages]

    with Server(tmp_path / "server", CONFIG, environment=older) as server:
        cli(server, "restore", file, "--as", "before")
    with Server(tmp_path / "server", CONFIG) as server:
        with sync.connect(server.address) as client:
            client.cluster.hold_upgrade()
        cli(server, "restore", file, "--as", "file")
        cli(server, "restore", f"{url}#1", "--as", "bucket")
    with Server(tmp_path / "server", CONFIG, environment=older) as server:
        assert values(server, "before") == values(server, "file") == [b"of bob", b"new"]
        assert values(server, "bucket") == [b"of bob"]


@pytest.mark.timeout(900)
def test_erasure_is_not_complete_while_a_server_of_0_9_keeps_it_from_the_dead_letters(tmp_path):
    servers, value = Servers(tmp_path, 3, CONFIG | NO_FAILOVER), secret()
    servers[0].environment = released.environment()
    with servers, sync.connect(servers[1].address) as client:
        client.create_stream("jobs", replication_factor=3)
        client.publish("jobs", value, key=b"ann")
        with client.queue("jobs", group=GROUP) as jobs:
            next(jobs).reject("bad")
        counted(client, "jobs", GROUP, dead_letters=1)
        until(lambda: len(client.stream("jobs.dead").partitions[0].isr) == 3)

        def erase(asked, leader, status):
            client.cluster.elect("jobs.dead", leader=leader.server_id)
            return cli(asked, "stream", "delete-message", "jobs", "0", status=status).err

        assert "server that was asked runs an older" in erase(servers[0], servers[1], ExitStatus.UNHEALTHY)
        assert "their leader runs an older release" in erase(servers[1], servers[0], ExitStatus.UNHEALTHY)
        assert files_with(servers[2], value)
        assert "are erased too" in erase(servers[1], servers[2], ExitStatus.OK)
        assert not [path for server in servers.all for path in files_with(server, value)]
