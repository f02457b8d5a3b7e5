"""The verdict on a damaged log. The tests try every case of a small partition."""

from itertools import combinations, product

import pytest
from replication_cases import log_of, partition

from liftbridge.core.epochs import agreed_end, ends_of, epochs_of, with_holes
from liftbridge.core.metadata.model import ErasedOffsetList
from liftbridge.core.replication.verdict import (
    TABLE,
    Duty,
    HoleIdentity,
    LogCondition,
    Standing,
    condition_of,
    election_position,
    judge_truncation,
    may_give_up,
    most_complete,
    suppliable_end,
    verdict_on,
)

OFFSETS = range(5)
RANGES = [(), *(((first, end),) for first, end in combinations(range(len(OFFSETS) + 1), 2))]


def holed(holes, *epochs):
    log = log_of(*epochs)
    log.holes = holes
    return log


def offsets_in(ranges):
    return {offset for first, end in ranges for offset in range(first, end)}


def partitions():
    """Yield every state of a partition with the replicas a, b and c."""
    for states in product(("isr", "elr", "last_known", "out"), repeat=3):
        sets = {
            name: tuple(broker for broker, state in zip("abc", states, strict=True) if state == name)
            for name in ("isr", "elr", "last_known")
        }
        for leader in sets["isr"] or ("",):
            yield partition(())._replace(leader=leader, leader_epoch=7, **sets)


def test_table_has_every_case():
    assert TABLE.keys() == set(product(LogCondition, Standing))


@pytest.mark.parametrize("condition", LogCondition)
def test_election_never_relies_on_a_doubtful_log_alone(condition):
    for model, last_epoch in product(partitions(), (6, 7)):
        verdict = verdict_on(condition, model, "a", last_epoch)
        others = {each for each in "bc" if model.is_candidate(each)}
        if not model.is_candidate("a") or condition is LogCondition.INTACT_END:
            assert (verdict.duty, verdict.is_doubtful) == (Duty.NONE, False)
        elif condition is LogCondition.UNUSABLE:
            assert verdict.duty is Duty.WITHDRAW
        else:
            has_led = (model.leader, last_epoch) == ("a", 7)
            assert verdict.duty is (Duty.STEP_DOWN if has_led and others - {*model.last_known} else Duty.NONE)
            assert verdict.claims_hole == (not others)
            assert verdict.is_doubtful


@pytest.mark.parametrize("condition", LogCondition)
def test_only_replica_always_leads(condition):
    verdict = verdict_on(condition, partition(("a",))._replace(replicas=("a",)), "a", 7)
    assert (verdict.duty, verdict.is_doubtful) == (Duty.NONE, False)


def test_condition_of_every_log():
    for holes, accepted, trusted, torn in product(RANGES, RANGES, (False, True), (False, True)):
        expected = LogCondition.INTACT_END
        if torn or OFFSETS[-1] in offsets_in(holes) - offsets_in(accepted):
            expected = LogCondition.DAMAGED_END
        condition = condition_of(holed(holes, (2, 5)), trusted=trusted, torn=torn, accepted=accepted)
        assert condition is (expected if trusted else LogCondition.UNRECORDED)


def test_position_covers_every_committed_offset():
    for holes, committed, verdict in product(RANGES, range(6), set(TABLE.values())):
        position = election_position(holed(holes, (2, 3), (4, 2)), committed, verdict)
        claimed = set(range(position.next_offset))
        assert claimed >= set(range(committed)) | (set(OFFSETS) - offsets_in(holes))
        assert position.last_epoch == (4 if position.next_offset >= 3 else 2)
        assert position.damaged == len(claimed & offsets_in(holes))
        if verdict.claims_hole:
            assert position.next_offset == 5
        elif position.next_offset > committed:
            assert position.next_offset - 1 not in offsets_in(holes)


def test_only_an_unclean_election_truncates_a_committed_message():
    for holes, given_up, offset, committed, unclean_epoch in product(
        RANGES, RANGES, range(6), range(6), (2, 3)
    ):
        model = partition(())._replace(
            unclean_epoch=unclean_epoch, erasures=ErasedOffsetList(given_up=given_up)
        )
        removed = set(OFFSETS[offset:]) - offsets_in(holes) - offsets_in(given_up)
        at_stake = removed & set(range(committed))
        expected = None if at_stake and unclean_epoch == 2 else (len(at_stake), len(removed - at_stake))
        assert judge_truncation(holed(holes, (2, 5)), offset, committed, model) == expected


def histories():
    """Yield the epoch of each offset for all logs that the leaders of three epochs can have written."""
    for second, third, parent in product(range(5), range(5), (1, 2)):
        logs = {1: [1] * 5}
        logs[2] = logs[1][:second] + [2] * (5 - second)
        logs[3] = logs[parent][:third] + [3] * (5 - third)
        yield [log[:end] for log in logs.values() for end in (2, 4, 5)]


def epochs_in(log, holes=()):
    """Return the epochs that the batches outside of `holes` show."""
    return epochs_of([tuple((epoch, at) for at, epoch in enumerate(log) if at not in offsets_in(holes))], 0)


def test_logs_agree_only_where_they_are_equal_even_if_a_hole_is_unrecorded():
    for logs in histories():
        for log, other, holes in product(logs, logs, RANGES):
            if holes and holes[0][1] >= len(log):
                continue  # `Log.epoch_ends` leaves out such an end
            own = ends_of(with_holes(epochs_in(log, holes), (), holes, 0), len(log))
            end = agreed_end(own, ends_of(epochs_in(other), len(other)))
            assert log[:end] == other[:end]
            if not holes:
                assert end == sum(log[:at] == other[:at] for at in range(1, min(len(log), len(other)) + 1))


def test_unrecorded_hole_belongs_to_the_first_epoch_after_it():
    assert with_holes(((1, 0), (2, 5), (3, 5)), (), ((3, 5),), 0) == ((1, 0), (2, 3), (3, 5))


@pytest.mark.parametrize(
    ("epoch_ends", "same_epochs_only", "unclean_epoch", "expected"),
    [
        (((2, 9),), True, 0, 6),  # the same epoch, although these offsets are not known to be committed
        (((2, 3), (3, 9)), True, 0, 3),  # committed here, but the asking replica had other messages
        (((3, 9),), True, 0, 0),
        (((3, 9),), False, 0, 4),
        (((3, 9),), False, 3, 0),  # what this log knows to be committed may have been replaced
        (((2, 5), (3, 9)), False, 3, 5),
    ],
)
def test_what_a_log_may_supply(epoch_ends, same_epochs_only, unclean_epoch, expected):
    hole = HoleIdentity(epoch_ends, same_epochs_only, unclean_epoch)
    assert suppliable_end(log_of((2, 6)), ((2, 6),), 4, hole) == expected


def test_offsets_are_given_up_only_after_all_running_replicas_have_answered():
    assert may_give_up(["c"], ["a", "b"], matches_leader=True)
    assert not may_give_up(["b"], ["a", "b"], matches_leader=True)
    assert not may_give_up([], ["a", "b"], matches_leader=False)


@pytest.mark.parametrize(
    ("missing", "expected"),
    [
        ({"a": 0, "b": 0, "c": 0}, "a"),
        ({"a": 5, "b": 0, "c": 0}, "b"),
        ({"a": 5, "b": 3, "c": 1}, "c"),
        ({"a": 5, "b": 5, "c": 9}, "a"),
        ({"a": 5, "c": 0}, "c"),
        ({"a": 5}, "a"),
        ({"b": 0, "c": 0}, "a"),
    ],
)
def test_first_candidate_gives_way_only_to_one_that_is_known_to_lack_less(missing, expected):
    assert most_complete(["a", "b", "c"], missing) == expected
