"""Which server is impaired, and when that begins and ends."""

import pytest

from liftbridge.core.metadata.broker_operations import Impairment
from liftbridge.core.metadata.health import (
    FIRST_PROBATION_POLLS,
    FORGIVEN_POLLS,
    GRACE_POLLS,
    MAX_PROBATION_POLLS,
    Condition,
    Verdict,
    judge,
    judge_links,
)

NONE, NO_NATS, SLOW_NETWORK, SLOW_DISK, CANNOT_STORE = Impairment
QUICK = Condition(sync=0.002, round_trip=0.001)
IDLE = Condition()
FULL = Condition(has_disk=False)
DISCONNECTED = Condition(has_nats=False)
SLOW = Condition(sync=0.4)
FAR = Condition(round_trip=0.6)


@pytest.mark.parametrize(
    ("own", "others", "expected"),
    [
        (QUICK, [QUICK, QUICK], NONE),
        (FULL, [FULL, SLOW], CANNOT_STORE),
        (FULL, [FULL, DISCONNECTED], NONE),
        (Condition(has_disk=False, has_nats=False), [DISCONNECTED], CANNOT_STORE),
        (Condition(has_nats=False, sync=2), [Condition(has_nats=False, sync=0.001)], SLOW_DISK),
        (FULL, [], NONE),
        (DISCONNECTED, [IDLE, DISCONNECTED], NO_NATS),
        (DISCONNECTED, [DISCONNECTED, DISCONNECTED], NONE),
        (Condition(has_disk=False, has_nats=False, sync=2), [QUICK], CANNOT_STORE),
        (SLOW, [QUICK, QUICK], SLOW_DISK),
        (SLOW, [QUICK, IDLE], SLOW_DISK),
        (SLOW, [QUICK, QUICK, QUICK, SLOW], SLOW_DISK),
        (SLOW, [QUICK, SLOW], NONE),
        (SLOW, [Condition(sync=0.11)] * 2, NONE),
        (SLOW, [IDLE, IDLE], NONE),
        (SLOW, [Condition(has_disk=False, sync=0.001), SLOW], NONE),
        (Condition(sync=0.09), [QUICK, QUICK], NONE),
        (FAR, [QUICK, IDLE], SLOW_NETWORK),
        (FAR, [FAR, FAR], NONE),
        (Condition(round_trip=0.2), [QUICK, QUICK], NONE),
    ],
)
def test_server_is_impaired_only_if_the_others_do_better(own, others, expected):
    assert judge(own, others, NONE) is expected


def test_idle_servers_do_not_clear_a_slow_disk_but_a_quick_sync_does():
    assert judge(SLOW, [IDLE, IDLE], SLOW_DISK) is SLOW_DISK
    assert judge(IDLE, [IDLE, IDLE], SLOW_DISK) is NONE


def polls_until(verdict, finding):
    """Return after how many polls with this finding it takes effect."""
    polls = 1
    while verdict.observe(finding) is not finding:
        polls += 1
    verdict.accept(finding)
    return polls


@pytest.mark.parametrize(
    ("finding", "probation"), [(CANNOT_STORE, GRACE_POLLS), (SLOW_DISK, FIRST_PROBATION_POLLS)]
)
def test_only_consecutive_polls_count(finding, probation):
    verdict = Verdict()
    for each in ([finding] * (GRACE_POLLS - 1) + [NONE]) * 3:
        assert verdict.observe(each) is NONE
    assert polls_until(verdict, finding) == GRACE_POLLS
    for each in ([NONE] * (probation - 1) + [finding]) * 3:
        assert verdict.observe(each) is finding
    assert polls_until(verdict, NONE) == probation


def test_probation_doubles_after_each_relapse_until_the_server_is_forgiven():
    verdict = Verdict()
    probations = []
    for healthy_polls in (0, 0, 0, 0, 0, 0, FORGIVEN_POLLS):
        for _ in range(healthy_polls):
            verdict.observe(NONE)
        polls_until(verdict, SLOW_DISK)
        probations.append(polls_until(verdict, NONE))
    assert probations == [20, 40, 80, 160, MAX_PROBATION_POLLS, MAX_PROBATION_POLLS, FIRST_PROBATION_POLLS]


@pytest.mark.parametrize(
    ("followers", "unlinked", "given_up"),
    [
        (2, {"b": 3.9}, []),
        (2, {"b": 4}, ["b"]),
        (1, {"b": 4}, ["b"]),
        (2, {"b": 9, "c": 0}, []),
        (4, {"b": 9, "c": 4}, ["b", "c"]),
        (4, {"b": 9, "c": 9, "d": 9}, []),
    ],
)
def test_leader_gives_up_followers_without_a_link_unless_they_could_replace_it(followers, unlinked, given_up):
    assert judge_links(followers, unlinked, 4) == given_up
