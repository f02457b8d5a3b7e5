"""Without being asked, no copy of an encrypted stream is plain text, and no restore sets an age limit."""

from __future__ import annotations

import os
from datetime import timedelta

import pytest
import released
import trio
from backup_support import values
from calls import fresh
from cli_support import CONFIG, cli
from erasure_support import KEY, files_with, secret
from harness import Server
from queue_support import GROUP, counted

from liftbridge import client as lc
from liftbridge.admin.errors import ExitStatus
from liftbridge.cli.messages.execution.dead_letters import store_dead_letter
from liftbridge.client import sync


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with Server(tmp_path_factory.mktemp("encrypting"), CONFIG, environment=KEY) as running:
        yield running


@pytest.fixture
def client(server):
    with sync.connect(server.address) as connected:
        yield connected


def encrypted_stream(client):
    client.create_stream(name := fresh(), encryption=True)
    client.publish(name, value := secret())
    return name, value


@pytest.mark.parametrize("everything", [False, True])
def test_backup_is_refused_until_plain_text_is_asked_for(server, client, s3, tmp_path, everything):
    name, value = encrypted_stream(client)
    url, file = f"s3://bucket/{name}", str(tmp_path / "backup")
    chosen = "--all" if everything else name
    for place in file, url, os.devnull:
        said = cli(server, "backup", chosen, "-o", place, status=ExitStatus.USAGE).err
        assert "is encrypted" in said and "--no-encryption" in said
    assert (list(tmp_path.iterdir()), s3.objects(url)) == ([], {})
    for place in file, url:
        cli(server, "backup", chosen, "-o", place, "--no-encryption")
        assert values(name, place) == [value]
        cli(server, "restore", place, "--stream", name, "--as", fresh())
    assert not files_with_plain(server, value)


def files_with_plain(server, value):
    return [path for path in files_with(server, value) if value in path.read_bytes()]


@pytest.mark.parametrize("flags", [(), ("--partitions", "2")])
def test_copy_is_encrypted(server, client, flags):
    name, value = encrypted_stream(client)
    cli(server, "stream", "copy", name, copy := fresh(), *flags)
    assert client.cluster.streams([copy])[copy].settings.encryption
    assert not files_with_plain(server, value)


async def store_as_exec_does(server, message):
    async with lc.connect(server.address) as client:
        await store_dead_letter(client, message, "shell", "bad", 1)


def test_dead_letter_waits_for_a_stream_that_is_encrypted(server, client):
    name, value = encrypted_stream(client)
    client.create_stream(f"{name}.dead")
    with pytest.raises(lc.RpcError, match="as plain text"):
        trio.run(store_as_exec_does, server, client.latest(name))
    with client.queue(name, group=GROUP) as jobs:
        next(jobs).reject("bad")
        server.wait_log("would store its dead letters as plain text")
        client.delete_stream(f"{name}.dead")
    counted(client, name, dead_letters=1)
    assert not files_with_plain(server, value)


@pytest.mark.timeout(900)  # the released version may have to be built first
def test_backup_of_0_9_brings_back_only_an_age_limit_that_was_chosen(server, client, tmp_path):
    file, week = str(tmp_path / "backup"), timedelta(days=7)
    older = released.environment()
    with Server(tmp_path / "older", environment=older) as old, sync.connect(old.address) as other:
        other.create_stream("default")
        other.create_stream("chosen", retention_max_age=week)
        cli(old, "backup", "--all", "-o", file)
    cli(server, "restore", file)
    found = client.cluster.streams(["default", "chosen"])
    assert (
        found["chosen"].settings.retention_max_age,
        bool(found["default"].settings.retention_max_age),
    ) == (
        week,
        False,
    )
