"""The decisions of `subscribe --exec` after a failure, and its check of pipelines."""

import pytest

from liftbridge.cli.messages.execution.policy import FailureHistory, Verdict, judge, probe_count, run_size
from liftbridge.cli.messages.execution.program import has_unchecked_pipeline
from liftbridge.client import Message


def message(partition, offset=0):
    return Message(offset, b"", b"", 0, "orders", partition, "orders", "", {})


@pytest.mark.parametrize(
    ("failures", "target_worked", "by_default", "with_dead_letters"),
    [
        (1, False, Verdict.UNDECIDED, Verdict.UNDECIDED),
        (2, False, Verdict.UNDECIDED, Verdict.PROBE),
        (1000, False, Verdict.UNDECIDED, Verdict.PROBE),
        (1, True, Verdict.BAD, Verdict.BAD),
        (2, True, Verdict.BAD, Verdict.BAD),
        (3, True, Verdict.BAD, Verdict.DEAD_LETTER),
        (1000, True, Verdict.BAD, Verdict.DEAD_LETTER),
    ],
)
def test_verdict(failures, target_worked, by_default, with_dead_letters):
    assert judge(failures, target_worked=target_worked, dead_letters=False) is by_default
    assert judge(failures, target_worked=target_worked, dead_letters=True) is with_dead_letters


@pytest.mark.parametrize(
    ("failing", "try_first", "size"), [(0, False, 100), (100, True, 1), (99, False, 49), (1, False, 1)]
)
def test_run_size(failing, try_first, size):
    assert run_size(100, failing, try_first=try_first) == size


@pytest.mark.parametrize("partitions", [1, 3, 100])
def test_outage_of_an_hour_costs_few_runs_and_blames_nothing(partitions):
    history = FailureHistory(dead_letters=True)
    history.record_success()
    deliveries = dict.fromkeys(range(partitions), 0.0)
    runs = 0
    while (now := min(deliveries.values())) < 3600:
        partition = min(deliveries, key=deliveries.get)
        if not history.time_to_retry(message(partition), now):
            verdict, failures = history.record_failure(message(partition), now)
            assert verdict in (Verdict.UNDECIDED, Verdict.PROBE)
            runs += 1 + (probe_count(failures) if verdict is Verdict.PROBE else 0)
        deliveries[partition] += history.next_delay(partition)
    assert 120 < runs < 700
    history.record_success()
    assert not any(history.time_to_retry(message(partition), now) for partition in deliveries)


def test_retry_does_not_wait_for_the_turns_of_partitions_that_were_handed_over():
    history = FailureHistory(dead_letters=False)
    for partition in range(100):
        history.record_failure(message(partition), 0.0)
    assert history.time_to_retry(message(99), 30.0)
    assert not history.time_to_retry(message(99), 61.0)


def test_partition_whose_own_target_is_down_is_not_drained():
    history = FailureHistory(dead_letters=True)
    offset = 0
    for _ in range(100):
        history.record_success()  # in another partition
        if history.record_failure(message(0, offset), 0.0)[0] is Verdict.DEAD_LETTER:
            history.record_dead_letter(0)
            offset += 1
    assert offset == 1


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("convert | load", True),
        ("a || b|c", True),
        ("jq '.a | .b' | load", True),
        ("echo $# | load", True),
        ("bash -o pipefail -c 'a | b' | load", True),
        ("convert || exit 1", False),
        ("jq '.a | .b'", False),
        ('grep "a\\"|b"', False),
        ("grep a\\|b", False),
        ("cat >| file", False),
        ("load # a | b", False),
        ("exit $((a | b))", False),
        ("load; case $? in 0|3) true;; 1 | 2) false;; esac", False),
        ("set -euo pipefail; a | b", False),
        ("bash -o pipefail -c 'a | b'", False),
    ],
)
def test_unchecked_pipeline(command, expected):
    assert has_unchecked_pipeline(command) is expected
