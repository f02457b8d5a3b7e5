"""Erasures with a login that may not reach the dead letters, and in a cluster whose upgrade is unfinished."""

from __future__ import annotations

import pytest
import released
from cli_support import CONFIG, cli
from erasure_support import back_up_here, files_with, secret
from harness import Server
from queue_support import GROUP, counted
from secured import Files

from liftbridge.client import sync


@pytest.mark.parametrize("command", [("delete-message", "jobs", "0"), ("erase-key", "jobs", "ann")])
def test_login_erases_the_dead_letters_that_it_may_and_names_the_others(tmp_path, command):
    files = Files(tmp_path / "files")
    on_letters = ("Subscribe", "FetchPartitionMetadata")
    owned = ("CreateStream", "RecordSubject", "Publish", "SetCursor", "DeleteMessages", *on_letters)
    files.write_policy(
        *(f"p, {who}, *, FetchMetadata" for who in ("owner", "eraser", "reader")),
        *(f"p, owner, {name}, {each}" for name in ("jobs", "jobs.dead") for each in owned),
        f"p, owner, {GROUP}, JoinConsumerGroup",
        "p, owner, *, DescribeQueues",
        *(f"p, {who}, jobs, DeleteMessages" for who in ("eraser", "reader")),
        *(f"p, reader, jobs.dead, {each}" for each in on_letters),
    )
    tokens = {who: files.add_token(who) for who in ("owner", "eraser", "reader")}
    ca, value = files.directory / "ca.pem", secret()
    config = CONFIG | files.config(tls_client_auth_enabled=False, tls_client_authz_tokens=str(files.tokens))

    def erase(who):
        login = {"LIFTBRIDGE_CLIENT_TOKEN": tokens[who], "LIFTBRIDGE_CLIENT_TLS_CA": str(ca)}
        return cli(server, "stream", *command, **login).err

    with Server(tmp_path / "server", config) as server:
        with sync.connect(server.address, tls=sync.tls_context(ca=ca), token=tokens["owner"]) as client:
            client.create_stream("jobs")
            client.publish("jobs", value, key=b"ann")
            with client.queue("jobs", group=GROUP) as jobs:
                next(jobs).reject("bad")
            counted(client, "jobs", GROUP, dead_letters=1)
        assert "jobs.dead" in erase("eraser")
        step = "delete-message jobs.dead 0" if "0" in command else "erase the key in stream jobs.dead"
        assert step in erase("reader")
        assert files_with(server, value)
        assert "are erased too" in erase("owner")
        assert not files_with(server, value)


@pytest.mark.timeout(900)  # the released version may have to be built first
def test_erased_keys_are_restored_into_a_cluster_that_can_still_roll_back(shared, s3, tmp_path):
    url, file = "s3://bucket/unfinished", str(tmp_path / "backup")
    older = released.environment(released.RELEASES["0.8.0"])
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
