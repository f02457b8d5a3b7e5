"""What is wrong, from the status of a cluster: one finding for each cause, the worst first."""

from dataclasses import replace

import pytest
from console_support import server_status as server

from liftbridge.client import (
    BrokerState,
    BrokerStatus,
    ClusterStatus,
    Metadata,
    PartitionStatus,
    PlacementRisk,
    Problem,
)
from liftbridge.client._cluster.upgrades import UpgradeStatus
from liftbridge.console.findings import level_of, shown_findings
from liftbridge.console.snapshot import ClusterSnapshot

pytestmark = pytest.mark.quick


def partition(number=0, **fields):
    defaults = {"leader": "a", "replicas": ("a", "b", "c"), "isr": ("a", "b", "c"), "min_isr": 1}
    nothing = {"eligible": (), "adding": (), "removing": ()}
    return PartitionStatus("orders", number, **{**defaults, **nothing, **fields})


def found(*troubled, servers=("a", "b", "c"), away=(), **counts):
    brokers = tuple(
        each
        if isinstance(each, BrokerStatus)
        else server(each, BrokerState.FENCED if each in away else BrokerState.ACTIVE)
        for each in servers
    )
    zero = {"offline": 0, "under_min_isr": 0, "under_replicated": 0, "moving": 0}
    status = ClusterStatus("id", "a", brokers, 1, 9, **{**zero, **counts}, troubled=troubled, feature_level=1)
    return shown_findings(ClusterSnapshot(1.0, 0.0, status, Metadata({}, {}), {}, {}, {}))


def test_nothing_is_wrong():
    assert found() == ()
    assert level_of(()) == "good"


def test_a_server_that_is_away_explains_what_lacks_its_replicas():
    (finding,) = found(partition(isr=("a", "b")), away=("c",), under_replicated=7)
    assert (finding.key, finding.level) == ("away:c", "warn")
    assert "7 partitions lack" in finding.detail
    assert finding.command.line() == "liftbridge cluster remove c"


def test_a_replica_that_lags_for_another_reason_is_a_finding_of_its_own():
    keys = [each.key for each in found(partition(isr=("a",)), away=("c",), under_replicated=1)]
    assert keys == ["away:c", "under-replicated"]


def test_rule_that_can_never_apply_is_a_note():
    said = "policy.csv line 2 can never apply: there is no action 'publish'"
    servers = [replace(server(name, BrokerState.ACTIVE), notices=(said,)) for name in "ab"]
    (finding,) = found(servers=servers)
    assert finding.title == f"a and b: {said}"
    assert level_of((finding,)) == "good"


@pytest.mark.parametrize(("cause", "level"), [("zone_shared", "warn"), ("few_replicas", "note")])
def test_partitions_that_would_not_survive_a_zone_are_named(cause, level):
    (finding,) = found(risks=(PlacementRisk(cause, "1 partition would not", "run `it`", (("orders", 3),)),))
    assert (finding.level, finding.title, finding.advice) == (level, "1 partition would not", "Run it.")
    assert finding.partitions == (("orders", 3),)


def test_partitions_without_a_leader_come_first():
    lost = partition(leader="", isr=("c",), replicas=("c",))
    first, second = found(lost, away=("c",), offline=2)
    assert {first.key, second.key} == {"offline", "away:c"}
    offline = first if first.key == "offline" else second
    assert offline.level == "bad"
    assert "on c" in offline.detail
    assert offline.partitions == (("orders", 0),)


def test_one_cause_is_one_finding_with_the_earliest_time():
    full = [
        Problem("disk_full", "the disk is full", "free some space", reads=True, since=s * 10**9, broker="a")
        for s in (9, 5)
    ]
    finding = found(partition(0, problems=full[:1]), partition(1, problems=full[1:]), failing=2)[0]
    assert finding.title == "2 partitions cannot store messages"
    assert (finding.detail, finding.advice, finding.since) == ("The disk is full.", "Free some space.", 5.0)


@pytest.mark.parametrize(
    ("cause", "words"),
    [
        ("log_damaged", "damaged"),
        ("replicas_differ", "replicas that differ"),
        ("nats_refused", "NATS refuses"),
        ("ids_forgotten", "forgotten"),
    ],
)
def test_problem_with_some_messages_is_a_warning(cause, words):
    flaw = Problem(cause, "bad bytes at offset 5", stores=True, reads=True, broker="b")
    (finding,) = found(partition(problems=(flaw,)))
    assert finding.level == "warn"
    assert words in finding.title


def test_what_was_asked_for_is_no_fault():
    servers = (server("a"), server("b", BrokerState.DRAINING, leaders=0), server("c", BrokerState.REMOVING))
    findings = found(servers=servers, moving=3)
    assert {each.level for each in findings} == {"note"}
    assert level_of(findings) == "good"
    assert [each.command and each.command.line() for each in findings] == [
        "liftbridge cluster drain b --end",
        "liftbridge cluster remove c --end",
        None,
    ]


def test_unfinished_upgrade_is_a_note_with_the_command_once_no_server_is_outdated():
    upgrade = UpgradeStatus(False, 4, "0.3.0", outdated=(), held=True, finish_time=None, disabled=())
    (finding,) = found(upgrade=upgrade)
    assert (finding.level, finding.command.line()) == ("note", "liftbridge cluster upgrade finish")
    assert "rollback to version 0.3.0 is still possible" in finding.detail
    assert found(upgrade=replace(upgrade, outdated=("c",)))[0].command is None
    assert found(upgrade=replace(upgrade, finished=True)) == ()
