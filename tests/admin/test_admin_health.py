"""Which findings make a cluster unhealthy, and which of them `cluster status --wait` waits for."""

from dataclasses import replace

import pytest

from liftbridge.admin.health import findings_of, problems_of
from liftbridge.client import (
    BrokerState,
    BrokerStatus,
    ClusterStatus,
    PartitionStatus,
    PlacementRisk,
    Problem,
)
from liftbridge.protocol.conditions import Scope, Severity, StatusCondition

SERVER = BrokerStatus("a", (), "", BrokerState.ACTIVE, 1, 1, 1, True, True, 1, "")
HEALTHY = ClusterStatus("id", "a", (SERVER,), 1, 9, 0, 0, 0, 0, (), 1)


def servers(**fields):
    return {"brokers": (SERVER, *(replace(SERVER, id=name, **fields) for name in "bc"))}


def replicas_report(cause):
    problems = tuple(Problem(cause, "why", stores=True, reads=True, broker=name) for name in "ab")
    return {"troubled": (PartitionStatus("orders", 0, "a", ("a", "b"), ("a", "b"), (), (), (), 1, problems),)}


@pytest.mark.parametrize(
    ("fields", "summary", "is_awaited"),
    [
        ({}, "", False),
        ({"controller": ""}, "there is no controller", True),
        (servers(state=BrokerState.FENCED), "b and c are down", True),
        (servers(state=BrokerState.DRAINING), "", False),
        (servers(state=BrokerState.REMOVING), "", True),
        (servers(problems=(Problem("disk_slow", "why"),)), "b and c report problems", True),
        (servers(problems=(Problem("silent", "why"),)), "b and c do not answer", True),
        (servers(problems=(Problem("clock_skew", "why"),)), "b and c report problems", False),
        (servers(problems=(Problem("task_failed", "why"),)), "b and c report problems", False),
        (servers(problems=(Problem("of_a_later_version", "why"),)), "b and c report problems", True),
        (servers(notices=("a rule never applies",)), "", False),
        ({"offline": 2}, "2 partitions have no leader", True),
        ({"failing": 1}, "1 partition does not store messages or cannot be read", True),
        ({"under_min_isr": 1}, "1 partition commits nothing", True),
        ({"under_replicated": 2}, "2 partitions lack a replica in sync", True),
        ({"moving": 1}, "", True),
        ({"rebalancing": True}, "", True),
        (replicas_report("log_damaged"), "1 partition has damaged messages", True),
        (replicas_report("nats_refused"), "1 partition has subjects that NATS refuses", True),
        (replicas_report("ids_forgotten"), "1 partition has forgotten message ids", False),
        (replicas_report("too_few_in_sync"), "", False),  # the count `under_min_isr` decides
        (replicas_report("of_a_later_version"), "1 partition has the problem of_a_later_version", False),
        (replicas_report("mirror_behind"), "mirror orders stays behind its source", False),
        (replicas_report("mirror_of_a_later_version"), "1 mirror does not copy", False),
        ({"risks": (PlacementRisk("zone_shared", "why", "", ()),)}, "why", False),
        ({"risks": (PlacementRisk("few_replicas", "why", "", ()),)}, "", False),
        ({"risks": (PlacementRisk("of_a_later_version", "why", "", ()),)}, "", False),
        ({"risks": (PlacementRisk("no_worker", "why", "", ()),)}, "", False),
        ({"risks": (PlacementRisk("jobs_dying", "why", "", ()),)}, "", False),
        ({"risks": (PlacementRisk("no_member", "why", "", ()),)}, "", False),
    ],
)
def test_summary_level_and_waiting_agree(fields, summary, is_awaited):
    status = replace(HEALTHY, **fields)
    findings = list(findings_of(status))
    assert "; ".join(problems_of(status)) == summary
    assert any(each.level != "note" for each in findings) == bool(summary)
    assert any(each.pending for each in findings) == is_awaited


@pytest.mark.parametrize("condition", [each for each in StatusCondition if each.label != "too_few_in_sync"])
def test_each_condition_counts_as_its_severity_says(condition):
    risk = {"risks": (PlacementRisk(condition.label, "why", "", ()),)}
    reports = {
        Scope.SERVER: servers(problems=(Problem(condition.label, "why"),)),
        Scope.PARTITION: replicas_report(condition.label),
        Scope.PLACEMENT: risk,
        Scope.WORK: risk,
    }
    for status in (replace(HEALTHY, **reports[scope]) for scope in Scope if scope in condition.scope):
        assert bool(problems_of(status)) == (condition.severity is not Severity.NOTE)
        assert any(each.pending for each in findings_of(status)) == (condition.severity is Severity.FAULT)


def test_a_problem_keeps_its_key_while_its_measurement_changes():
    def keys(**seconds):
        brokers = tuple(
            replace(SERVER, id=name, problems=(Problem("disk_slow", f"a sync takes {each} seconds"),))
            for name, each in seconds.items()
        )
        return {each.server: each.key for each in findings_of(replace(HEALTHY, brokers=brokers))}

    first = keys(a=0.54, b=2)
    assert first["a"] != first["b"]
    assert keys(a=0.019, b=13) == first
    assert keys(b=0.5) == {"b": first["b"]}
