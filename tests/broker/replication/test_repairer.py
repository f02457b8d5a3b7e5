"""Repair of a damaged log with messages of other replicas."""

import logging

import pytest
import trio
from log_helpers import numbered, open_log
from repair_helpers import spoil
from replicas_support import LIMITS, Cluster
from waiting import until_async

from liftbridge.broker.replication.range_transfer import (
    READ_RANGE,
    RESPONSE_BYTES,
    RangeRequestRefusedError,
    ask_range,
)
from liftbridge.core.metadata.model import ErasedOffsetList


@pytest.fixture
async def cluster(tmp_path, nursery):
    cluster = Cluster(tmp_path)
    for repairer in cluster.repairers.values():
        await nursery.start(repairer.run)
    return cluster


@pytest.mark.parametrize("name", ["s0", "s1"])
async def test_reader_waits_for_the_repair(cluster, name, caplog):
    cluster.lose(name, 3, 21)
    with caplog.at_level(logging.WARNING):
        assert await cluster.repaired(name, 4)
        assert await cluster.repaired(name, 21)
    cluster.check(name)
    assert cluster.asked[0] == ("s1" if name == "s0" else "s0")
    repairer = cluster.repairers[name]
    assert (repairer.damage_by_finder["reader"], repairer.repaired_ranges, repairer.repaired_offsets) == (
        2,
        2,
        6,
    )
    assert caplog.text.count("the offsets 3 to 5 are lost") == 1
    assert caplog.text.count("the offsets 3 to 5 are repaired from s") == 1


@pytest.mark.parametrize("change", [{"isr": ("s0", "s1")}, {"leader_epoch": 2}, {"paused": True}])
async def test_any_replica_with_the_same_messages_supplies_them(cluster, change):
    source = cluster.replicas["s2"]
    source.metadata = cluster.metadata._replace(**change)
    source.high_watermark, source.readable, source.matches_leader = -1, False, False
    cluster.down.add("s0")
    cluster.lose("s1", 3)
    assert await cluster.repaired("s1", 3)
    cluster.check("s1")


async def test_replica_with_other_messages_at_these_offsets_does_not_supply_them(cluster):
    diverged = cluster.replicas["s2"].log
    diverged.truncation.truncate(3)
    diverged.writer.append(numbered(100, 6), epoch=2)
    cluster.lose("s0", 3)
    cluster.lose("s1", 3)
    assert not await cluster.repaired("s1", 3)
    assert cluster.replicas["s1"].text == "no replica has the offsets 3 to 5 undamaged"


async def test_old_copy_with_erased_messages_supplies_nothing(cluster):
    cluster.replicas["s2"].metadata = cluster.metadata._replace(erasures=ErasedOffsetList(forgotten=1))
    with pytest.raises(RangeRequestRefusedError, match="may have messages that were erased"):
        await ask_range(cluster.routers["s1"], "s2", cluster.replicas["s1"], 3, 6)


async def test_absent_replica_is_named_and_asked_again(cluster):
    cluster.down.add("s2")
    cluster.lose("s0", 3)
    cluster.lose("s1", 3)
    with trio.move_on_after(0.5):
        await cluster.repaired("s1", 3)
    await until_async(
        lambda: "3 to 5 are damaged, and can only be copied from s2" in cluster.replicas["s1"].text
    )
    cluster.down.clear()
    assert await cluster.repaired("s1", 3)
    cluster.check("s1")


async def test_messages_missing_on_all_replicas_are_an_error(cluster):
    cluster.lose("s0", 3, 6, 12)
    for name in ("s1", "s2"):
        cluster.lose(name, 3, 6)
    assert not await cluster.repaired("s0", 3)
    assert not await cluster.repaired("s0", 8)
    assert await cluster.repaired("s0", 12)
    assert cluster.replicas["s0"].text == "no replica has the offsets 3 to 8 undamaged"
    assert cluster.repairers["s0"].damaged_offsets == 6


async def test_damage_during_a_repair_is_repaired_as_well(cluster):
    """Readers of the new damage wait too, because no replica was asked for it yet."""
    answer, later = cluster.sources["s0"].answer, [cluster.place("s1", 9)]

    async def answer_while_more_is_damaged(payload):
        for path, position in later:
            spoil(path, position + 90)
        later.clear()
        return await answer(payload)

    cluster.routers["s0"].serve(READ_RANGE, answer_while_more_is_damaged)
    cluster.lose("s1", 3)
    assert await cluster.repaired("s1", 3)
    assert await cluster.repaired("s1", 9)
    cluster.check("s1")


async def test_damage_found_at_start_is_repaired(cluster):
    replica = cluster.replicas["s2"]
    cluster.lose("s2", 3, 6, 24)
    replica.log.close()
    for index in replica.log.directory.glob("*.index"):
        index.unlink()
    replica.log = open_log(replica.log.directory, **LIMITS)
    assert len(replica.log.damage) == 2
    cluster.repairers["s2"].on_opened(replica, replica.log.damage)
    assert "the offsets 3 to 8, 24 to 26 are damaged" in replica.text
    while replica.text:
        await trio.sleep(0.01)
    cluster.check("s2")


async def test_large_batch_is_sent_in_several_answers(tmp_path, nursery):
    cluster = Cluster(tmp_path, size=RESPONSE_BYTES)
    await nursery.start(cluster.repairers["s1"].run)
    cluster.lose("s1", 3)
    assert await cluster.repaired("s1", 3)
    cluster.check("s1")
    assert len(cluster.asked) == 4
