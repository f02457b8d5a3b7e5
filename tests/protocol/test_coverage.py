"""The function that decides which parts of a period a read may lack."""

import random

import pytest

from liftbridge.proto import cluster_pb2
from liftbridge.protocol.coverage import (
    ALL_OFFSETS,
    EARLIEST,
    LATEST,
    Cause,
    Inventory,
    MissingOffsets,
    Period,
    ReplacedMessages,
    TimeMark,
    describe_uncovered,
    find_uncovered,
    marks_of_message,
)

# The message at offset N has the time 10 * N, and the log ended at offset 9 until the time 95.
MARKS = [
    *(mark for offset in (2, 4, 7, 8) for mark in marks_of_message(offset, 10 * offset)),
    TimeMark(9, 95),
]
REMOVED = {"missing": [MissingOffsets(Cause.REMOVED, range(2))]}
LOST = {"missing": [MissingOffsets(Cause.LOST, range(5, 7))]}
BACKUP = {"beyond_end": Cause.NOT_BACKED_UP}
UNREAD = {"beyond_end": Cause.NOT_READ, "end": 5}
UNCLEAN = {"replaced": [ReplacedMessages(Cause.UNCLEAN_ELECTION, 40, 70)]}


@pytest.mark.parametrize(
    ("facts", "period", "offsets", "expected"),
    [
        ({}, Period(0, 1000), ALL_OFFSETS, []),
        (REMOVED, Period(5), ALL_OFFSETS, [(5, 20)]),
        (REMOVED, Period(5, 15), ALL_OFFSETS, [(5, 15)]),
        (REMOVED, Period(20), ALL_OFFSETS, []),
        (REMOVED, Period(until=90), ALL_OFFSETS, []),
        (REMOVED, Period(until=20), ALL_OFFSETS, []),
        (REMOVED, Period(until=15), ALL_OFFSETS, [(EARLIEST, 15)]),
        (LOST, Period(), ALL_OFFSETS, []),
        (LOST, Period(0), ALL_OFFSETS, [(40, 70)]),
        (LOST, Period(until=60), ALL_OFFSETS, [(40, 60)]),
        (LOST, Period(0, 40), ALL_OFFSETS, []),
        (LOST, Period(70), ALL_OFFSETS, []),
        (LOST, Period(until=90), range(7, LATEST), []),
        (LOST, Period(0), range(5), []),
        (BACKUP, Period(0), ALL_OFFSETS, []),
        (BACKUP, Period(0, 95), ALL_OFFSETS, []),
        (BACKUP, Period(0, 99), ALL_OFFSETS, [(95, 99)]),
        (BACKUP | {"end": 8}, Period(0, 90), ALL_OFFSETS, [(80, 90)]),
        (BACKUP | {"marks": []}, Period(until=90), ALL_OFFSETS, [(EARLIEST, 90)]),
        (UNREAD, Period(0), ALL_OFFSETS, [(40, LATEST)]),
        (UNCLEAN, Period(50), ALL_OFFSETS, [(50, 70)]),
        (UNCLEAN, Period(until=90), range(8, LATEST), []),
        (UNCLEAN, Period(0), range(2), []),
        (LOST | {"marks": [TimeMark(5, 70), TimeMark(7, 40)]}, Period(0), ALL_OFFSETS, [(40, 70)]),
        (LOST | BACKUP, Period(0, 99), ALL_OFFSETS, [(40, 70), (95, 99)]),
    ],
)
def test_uncovered_parts(facts, period, offsets, expected):
    inventory = Inventory("s", 0, **{"end": 9, "marks": MARKS} | facts)
    assert [(each.since, each.until) for each in find_uncovered(inventory, period, offsets)] == expected


def test_every_missing_message_is_in_an_uncovered_period_whichever_marks_are_known():
    chance = random.Random(1)
    for _ in range(500):
        times = sorted(chance.sample(range(0, 200, 2), 20))
        end = chance.randrange(21)
        lost = {*chance.sample(range(end), chance.randrange(min(end, 5) + 1))}
        known = [offset for offset in range(end) if offset not in lost and chance.random() < 0.5]
        inventory = Inventory(
            "s",
            0,
            end,
            Cause.NOT_BACKED_UP,
            [MissingOffsets(Cause.LOST, range(offset, offset + 1)) for offset in lost],
            [mark for offset in known for mark in marks_of_message(offset, times[offset])],
        )
        period = Period(*sorted(chance.sample(range(200), 2)))
        uncovered = find_uncovered(inventory, period)
        for offset in (*lost, *range(end, 20)):
            if period.since <= times[offset] <= period.until:
                assert any(each.since <= times[offset] <= each.until for each in uncovered)
        assert not any(each.since < times[offset] < each.until for each in uncovered for offset in known)


def test_inventory_survives_encoding_and_unknown_causes_count_as_losses():
    inventory = Inventory("s", 3, 9, Cause.MIRROR_LAGS, marks=MARKS, **LOST, **UNCLEAN)
    message = cluster_pb2.PartitionInventory()
    inventory.encode_into(message)
    message.missing[0].cause = "from a later release"
    assert Inventory.decode("s", message) == inventory


def test_partitions_with_the_same_reason_share_a_sentence():
    inventories = [Inventory("s", number, **REMOVED) for number in range(3)]
    periods = [each for inventory in inventories for each in find_uncovered(inventory, Period(10**9))]
    ((text, described),) = describe_uncovered(periods)
    assert text.startswith(
        "the period from 1970-01-01T00:00:01.000Z to the end is not covered in partitions 0 to 2"
    )
    assert described == periods
