"""Filters in keyed streams with several partitions."""

from __future__ import annotations

import pytest
from calls import fresh
from harness import run_command
from table_support import rows

from liftbridge import tables
from liftbridge.client import partition_of_key
from liftbridge.client.sync import connect

KEYS = {partition_of_key(key, 4): key for key in (b"order %d" % number for number in range(40))}
ALL = {"start": "earliest", "stop": "latest"}


@pytest.fixture(scope="module")
def server(tmp_path_factory, deployment):
    with deployment(tmp_path_factory.mktemp("server")) as running:
        yield running


@pytest.fixture
def client(server):
    with connect(server.address) as connected:
        yield connected


@pytest.mark.parametrize("partitions", [[0], [3], [1, 2]])
def test_keys_choose_their_partitions(client, partitions):
    client.create_stream(name := fresh(), keyed=True, partitions=4)
    for key in KEYS.values():
        client.append(name, key, [b"placed", b"paid"])
    keys, ready = [KEYS[number] for number in partitions], []
    with client.subscribe(name, keys=keys, start=1, stop="latest", all_partitions=True) as events:
        assert sorted((each.partition, each.value) for each in events) == [(n, b"paid") for n in partitions]
    with client.subscribe(
        name, keys=keys, start="latest_per_key", stop="latest", on_caught_up=lambda: ready.append(True)
    ) as values:
        assert ({each.key for each in values}, ready) == (set(keys), [True])
    with client.subscribe(name, keys=keys) as changes:
        client.append(name, keys[-1], [b"shipped"])
        progress = changes.progress()
        assert (progress.partition, progress.offset, len(progress.messages)) == (partitions[-1], 2, 1)


@pytest.mark.direct_only
def test_last_token_of_a_key_is_no_partition_suffix(server, client, tmp_path):
    client.create_stream("rooms", "rooms.>", key_from_subject=3, partitions=4)
    rooms = [f"rooms.{each}" for each in ("attic", "cellar", "garage", "hall", "kitchen", "study")]
    for room in rooms:
        for end in "", ".0", ".1", ".2", ".3":
            client.publish_to_subject(room + end, b"v")
    backup = tmp_path / "rooms.backup"
    assert run_command("backup", "--all", "-o", str(backup), "--server", server.address).status == 0
    for subjects in ["rooms.*"], rooms:
        with client.subscribe("rooms", all_partitions=True, subjects=subjects, **ALL) as messages:
            assert sorted(each.subject for each in messages) == rooms
        stored = [tables.table("rooms", source=each, subjects=subjects) for each in (backup, server.data_dir)]
        for table in client.table("rooms", subjects=subjects), *stored:
            assert sorted(row["subject"] for row in rows(table)) == rooms
