"""The client and the commands refuse or report what a server of release 0.2.0 lacks."""

from __future__ import annotations

import pytest
import released
from calls import create
from erasure_support import command
from harness import Server

from liftbridge.admin.groups import delete_group
from liftbridge.client import UnsupportedError, connect, sync

pytestmark = pytest.mark.timeout(900)  # the released version may have to be built first


@pytest.fixture(scope="module")
def old(tmp_path_factory):
    environment = released.environment(released.RELEASES["0.2.0"])
    with Server(
        tmp_path_factory.mktemp("old"), {"cursors.stream.partitions": 2}, environment=environment
    ) as server:
        yield server


def test_several_subjects_are_refused(old):
    with sync.connect(old.address) as client:
        client.create_stream("one", ["a"])
        with pytest.raises(UnsupportedError, match="only streams with one subject"):
            client.create_stream("two", ["b", "c"])
        with pytest.raises(UnsupportedError, match="only streams with one subject"):
            client.cluster.edit_stream("one", add_subjects="b")
        with pytest.raises(UnsupportedError, match="changed only the settings"):
            client.cluster.edit_stream("one", add_subjects="b", retention_max_messages=5)


def test_explanation_names_the_server_as_too_old(old):
    assert "too old for the command" in command(old, "explain", create(old.api()), 0, status=1).err


def test_readers_name_the_server_as_too_old(old):
    name = create(old.api())
    with sync.connect(old.address) as client:
        client.set_cursor("__group:g", name, 0, 0)
        client.set_cursor("c", name, 0, 0)
        found = client.cluster.readers(name)
        assert (list(found.groups), list(found.cursors)) == (["g"], ["c"])
        assert ["too old" in each for each in found.incomplete] == [True]


async def test_group_is_deleted(old):
    name = create(old.api(), partitions=4)
    async with connect(old.address) as client:
        await client.cluster.reset_group("gone", "earliest", stream=name)
        assert await delete_group(client, "gone") == 4
        assert not (await client.cluster.groups(["gone"])).groups


async def test_server_keeps_a_group_when_one_of_its_streams_is_to_be_deleted(old):
    name = create(old.api())
    async with connect(old.address) as client:
        await client.cluster.reset_group("kept", "earliest", stream=name)
        with pytest.raises(UnsupportedError):
            await client.cluster.delete_group("kept", stream="other")
        assert (await client.cluster.groups(["kept"])).groups
