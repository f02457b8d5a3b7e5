"""Conditions and reads of keys stay exact across failovers, restarts and upgrades."""

from contextlib import suppress
from unittest.mock import AsyncMock, patch

import pytest
import trio
from virtual_cluster import calls, servers
from virtual_cluster.raw_rpc import NO_FORWARDING, CallEndedError, call
from virtual_cluster.scenarios import scenario
from virtual_cluster.side_streams import start_mirror
from virtual_cluster.steps import KEY, STREAM, elect, prepare, until, wait_healthy

from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.keys.keying import FENCE_INTERVAL
from liftbridge.broker.mirrors.state_copier import MirrorStateCopier
from liftbridge.client import AckPolicy, ConflictError, LiftbridgeError, Move
from liftbridge.core.metadata.stream_operations import EditStreamOperation
from liftbridge.protocol.keys import partition_of_key
from liftbridge.protocol.stream_settings import StreamSettings

NEWEST = 9  # `prepare` has published ten messages with `KEY`


async def history(client, key=KEY):
    return [(each.offset, each.value) for each in await client.history(STREAM, key) if each.offset > NEWEST]


async def expect_conflict(client, key, after, actual):
    with pytest.raises(ConflictError) as conflict:
        await client.append(STREAM, key, [b"stale"], after=after)
    assert conflict.value.actual_offset == actual


@pytest.mark.parametrize("segment_bytes", ["1", "1000000"])
@scenario
async def test_index_forgets_an_append_that_was_truncated(cluster, segment_bytes):
    await servers.form_quiet(cluster)
    leader = await prepare(cluster, keyed=True, segment_max_bytes=int(segment_bytes))
    async with cluster.client(leader) as client:
        cluster.cut_off(leader)
        for key, after in (KEY, NEWEST), (b"new", None):
            with pytest.raises(LiftbridgeError):
                await client.append(STREAM, key, [b"lost"] * 2, after=after, timeout=0.2)
    assert servers.files_with(cluster, leader, b"lost")
    others = cluster.others(leader)
    await calls.poll_for(set(others), lambda: calls.isr(others[0]))
    async with cluster.client(*others) as client:
        await client.append(STREAM, b"other", [b"kept"] * 5, after=None)
        cluster.network.heal()
        await wait_healthy(cluster)
        await elect(client, leader)
        await expect_conflict(client, KEY, NEWEST + 2, NEWEST)
        await expect_conflict(client, b"new", NEWEST + 4, None)
        await client.append(STREAM, KEY, [b"next"], after=NEWEST)
        assert await history(client) == [(NEWEST + 6, b"next")]


@scenario
async def test_repeating_an_interrupted_edit_finds_the_key_that_it_missed(cluster):
    await servers.form_quiet(cluster)
    async with cluster.client() as client:
        await client.create_stream(STREAM, partitions=2, replication_factor=3)
        await client.publish(STREAM, b"misplaced", key=KEY, partition=1 - partition_of_key(KEY, 2))
        with cluster.inside("s1") as services:  # as version 0.5 left it if it died before the second check
            controller = services[ClusterService].controller
            await controller.refresh()
            stream_id = controller.state.stream(STREAM).stream_id
            await controller.propose(EditStreamOperation(STREAM, stream_id, StreamSettings(keyed=True), ()))
        with pytest.raises(LiftbridgeError, match="offset 0 belongs to another partition"):
            await client.cluster.edit_stream(STREAM, keyed=True)


@pytest.mark.sample
@pytest.mark.parametrize("ending", ["finishes", "dies"])
@pytest.mark.parametrize("stray", ["before-the-fence", "never"])
@scenario
async def test_stream_becomes_keyed_only_without_a_misplaced_key(cluster, stray, ending):
    async def edit():
        with suppress(CallEndedError, ConnectionResetError):
            await call(editor, "EditStream", stream=STREAM, settings={"keyed": True, "compression": "lz4"})
        ended.set()

    async def misplace(partition):
        key = next(each for each in (b"a", b"d") if partition_of_key(each, 2) != partition)
        async with cluster.client((first, second)[partition]) as publisher:
            await publisher.publish(STREAM, b"misplaced", key=key, partition=partition)

    async def next_scan(stalled, resumed):
        """Let the edit finish one scan, and keep it waiting in the next."""
        cluster.pause(stalled)
        cluster.resume(resumed)
        await trio.sleep(0.2)

    def stream():
        with cluster.inside(editor) as services:
            return services[ClusterService].controller.state.stream(STREAM)

    await servers.form_quiet(cluster)
    ended = trio.Event()
    async with cluster.client() as client:
        editor = (await client.cluster.status()).controller
        first, second = cluster.others(editor)
        await client.create_stream(STREAM, partitions=2)
        await client.cluster.reassign([Move(STREAM, 0, [first]), Move(STREAM, 1, [second])])
        await wait_healthy(cluster)
    cluster.pause(second)
    cluster.tasks.start_soon(edit)
    await trio.sleep(0.2)
    await next_scan(first, second)
    if stray == "before-the-fence":
        await misplace(1)
    await next_scan(second, first)
    assert stream().key_fence
    with pytest.raises(LiftbridgeError, match="belongs to another partition"):
        await misplace(0)
    if ending == "dies":
        cluster.kill(editor)
    cluster.resume(second)
    await ended.wait()
    if ending == "dies":
        await servers.start(cluster, editor)
        await trio.sleep(2.5 * FENCE_INTERVAL)
    settings = stream().settings
    assert not stream().key_fence
    if (stray, ending) == ("never", "finishes"):
        assert (settings.keyed, settings.compression) == (True, "lz4")
    else:
        assert (settings.keyed, settings.compression) == (None, None)
        await trio.sleep(1)
        await misplace(0)


@scenario
async def test_id_counts_only_for_its_key_after_a_failover_and_a_restart(cluster):
    async def transfer(*keys):
        acks = [await client.append(STREAM, key, [b"1", b"2"], headers=request) for key in keys]
        return [(each.offset - NEWEST, each.duplicate) for each in acks]

    await servers.form_quiet(cluster)
    leader, request = await prepare(cluster, keyed=True), {"Nats-Msg-Id": b"transfer 1"}
    async with cluster.client() as client:
        assert await transfer(b"a", b"b", b"a") == [(2, False), (4, False), (2, True)]
        cluster.kill(leader)
        assert await transfer(b"a", b"b", b"c") == [(2, True), (4, True), (6, False)]
        await servers.start(cluster, leader)
        await wait_healthy(cluster)
        await elect(client, leader)
        assert await transfer(b"a", b"c", b"d") == [(2, True), (6, True), (8, False)]
        await client.cluster.delete_message(STREAM, [NEWEST + 1, NEWEST + 2])
        await servers.stop(cluster, leader)
        await servers.start(cluster, leader)
        await wait_healthy(cluster)
        await elect(client, leader)
        assert await transfer(b"a", b"e") == [(2, True), (10, False)]


@scenario
async def test_deposed_leader_reports_no_old_value_of_a_key(cluster):
    await servers.form_quiet(cluster)
    leader = await prepare(cluster, keyed=True)
    cluster.pause(leader)
    cluster.cut_off(leader)
    async with cluster.client(*cluster.others(leader)) as client:
        await client.append(STREAM, KEY, [b"new"], after=NEWEST)
    cluster.resume(leader)
    fields = {"stream": STREAM, "key": KEY, "metadata": NO_FORWARDING | calls.deadline(5)}
    for method, more in ("FetchKey", {}), ("Append", {"after": NEWEST + 1, "events": [{"value": b"next"}]}):
        with pytest.raises(CallEndedError) as ended:
            await call(leader, method, **fields, **more)
        assert ended.value.code.name in ("UNAVAILABLE", "DEADLINE_EXCEEDED"), ended.value


@scenario
async def test_append_whose_ack_is_lost_with_its_leader_has_no_conflict_with_itself(cluster):
    async def kill_when_committed():
        await until(lambda: all(servers.files_with(cluster, name, b"paid") for name in cluster.names))
        cluster.kill(leader)
        cluster.network.heal()

    await servers.form_quiet(cluster)
    leader = await prepare(cluster, keyed=True)
    async with cluster.client(leader) as client:
        await client.append(STREAM, b"other", [b"opens the connection"])
        cluster.network.cut_one_way(leader, "client")
        cluster.tasks.start_soon(kill_when_committed)
        ack = await client.append(STREAM, KEY, [b"placed", b"paid"], after=NEWEST)
        assert not cluster.is_alive(leader)
        assert ack.offset == NEWEST + 3
        assert await history(client) == [(NEWEST + 2, b"placed"), (NEWEST + 3, b"paid")]


@scenario
async def test_conditions_hold_after_the_files_of_the_index_were_harmed(cluster):
    keys = [b"deleted", b"cut", b"changed"]
    await servers.form_quiet(cluster, size=1)
    async with cluster.client() as client:
        await client.create_stream(STREAM, keyed=True, segment_max_bytes=1, encryption=True)
        offsets = {key: (await client.append(STREAM, key, [b"1", b"2"])).offset for key in [*keys, b"last"]}
        await trio.sleep(1)
        cluster.kill("s1")
        deleted, cut, changed = sorted(cluster.directories["s1"].glob("streams/*/0/*.keys"))
        deleted.unlink()
        cut.write_bytes(cut.read_bytes()[:-1])
        servers.flip_bit(changed, 40)
        await servers.start(cluster, "s1")
        for key in keys:
            await expect_conflict(client, key, None, offsets[key])
            await client.append(STREAM, key, [b"3"], after=offsets[key])
            assert [each.value for each in await client.history(STREAM, key)] == [b"1", b"2", b"3"]


@scenario
async def test_mirror_copies_no_append_until_it_has_become_keyed(cluster):
    await servers.form_quiet(cluster, size=1)
    await prepare(cluster, "s1")
    mirror = cluster.another()
    await start_mirror(cluster, mirror=mirror)
    async with cluster.client() as source:
        await calls.messages("m1", NEWEST + 1)
        with patch.object(MirrorStateCopier, "poll", AsyncMock()):  # the settings are copied late
            await source.cluster.edit_stream(STREAM, keyed=True)
            await source.append(STREAM, KEY, [b"placed", b"paid"], after=NEWEST)
            await servers.wait_log("m1", "has become keyed")
            assert not servers.files_with(mirror, "m1", b"placed")
        copied = await calls.messages("m1", NEWEST + 3)
        assert [each.continued for each in copied[NEWEST:]] == [False, True, False]


@scenario
async def test_batch_that_waits_is_stored_before_its_stream_becomes_keyed(cluster):
    await servers.form_quiet(cluster, {"batch.max.time": "1h"})
    async with cluster.client() as client:
        await client.create_stream(STREAM, replication_factor=3)
        await client.publish(STREAM, b"waiting", key=KEY, ack_policy=AckPolicy.NONE)
        await trio.sleep(1)
        await client.cluster.edit_stream(STREAM, keyed=True)
        await trio.sleep(1)
        assert [each.value for each in await client.history(STREAM, KEY)] == [b"waiting"]


@pytest.mark.parametrize("segment_bytes", ["1", "1000000"])
@scenario
async def test_damage_that_keeps_the_index_incomplete_is_repaired_without_a_reader(cluster, segment_bytes):
    await servers.form_quiet(cluster)
    leader = await prepare(cluster, keyed=True, segment_max_bytes=int(segment_bytes))
    follower, _ = cluster.others(leader)
    async with cluster.client(leader) as client:
        offset = (await client.append(STREAM, b"other", [b"damaged"])).offset
        await client.append(STREAM, KEY, [b"later"])
        await servers.stop(cluster, follower)
        (path,) = servers.files_with(cluster, follower, b"damaged")
        servers.flip_bit(path, path.read_bytes().index(b"damaged"))
        path.with_suffix(".keys").unlink(missing_ok=True)
        await servers.start(cluster, follower)
        await wait_healthy(cluster)
        await elect(client, follower)
        await expect_conflict(client, b"other", None, offset)
