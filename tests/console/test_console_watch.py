"""What the console keeps between two looks: rates, changes, since when something is wrong."""

import math
import time
from dataclasses import replace
from types import SimpleNamespace

import trio
from calls import TIMEOUT, create, publish, until
from console_support import server_status as server

from liftbridge.admin.connection import ConnectionTarget
from liftbridge.admin.health import HealthFinding
from liftbridge.client import (
    ClusterStatus,
    Metadata,
    PartitionContents,
    PartitionInfo,
    Problem,
    StreamDescription,
    StreamInfo,
)
from liftbridge.client.values import EventTimestamps
from liftbridge.console import poller as watching
from liftbridge.console.changes import ClusterChangeLog
from liftbridge.console.history import POINTS, KeyedTimeSeries, TimeSeries
from liftbridge.console.overview import health_document, overview_document, servers_of
from liftbridge.console.poller import INTERVAL, MAX_INTERVAL, SLOW_POLL_MARGIN, ClusterPoller
from liftbridge.console.snapshot import ClusterSnapshot, summary_of, with_last_known
from liftbridge.console.streams import row_document

NEVER = EventTimestamps(0, 0)


def seen(leaders, servers=("a", "b")):
    brokers = tuple(each if not isinstance(each, str) else server(each) for each in servers)
    controller = next((each.id for each in brokers if each.controller), "")
    status = ClusterStatus("id", controller, brokers, 1, 1, 0, 0, 0, 0, (), 1)
    partitions = {
        number: PartitionInfo(number, leader, ("a", "b"), ("a",), -1, -1, False, False, NEVER, NEVER, NEVER)
        for number, leader in enumerate(leaders)
    }
    metadata = Metadata({}, {"orders": StreamInfo("orders", "orders", 1, partitions)})
    return ClusterSnapshot(1.0, 0.0, status, metadata, {}, {}, {})


def changes(before, now):
    found = ClusterChangeLog()
    found.compare(before, now)
    return [(each.kind, each.text) for each in found.all]


def test_leaders_that_change_are_told_once_for_each_server():
    assert changes(seen("aab"), seen("bbb")) == [("leader-changed", "2 partitions are led by b instead of a")]
    assert changes(seen("a"), seen([""])) == [
        ("leader-changed", "Partition 0 of orders has no leader any more")
    ]
    assert changes(seen([""]), seen("a")) == [("leader-changed", "Partition 0 of orders is led by a again")]
    assert changes(seen("ab"), seen("ab")) == []


def test_servers_that_come_and_go():
    assert changes(seen("a"), seen("a", ("a", "b", "c"))) == [("server-joined", "c has joined the cluster")]
    assert changes(seen("a"), seen("a", ("a",))) == [("server-removed", "b was removed from the cluster")]
    restarted = replace(server("b"), epoch=2)
    assert changes(seen("a"), seen("a", ("a", restarted))) == [("server-restarted", "b was restarted")]
    other = (replace(server("a"), controller=False), replace(server("b"), controller=True))
    assert changes(seen("a"), seen("a", other)) == [("controller-changed", "b is the controller")]


def test_problems_that_begin_and_end():
    found = ClusterChangeLog()
    problem = HealthFinding("offline", "bad", "1 partition without a leader")
    found.compare_findings((), (problem, HealthFinding("moving", "note", "moving")))
    found.compare_findings((problem,), ())
    assert [(each.text, each.level) for each in found.all] == [
        ("1 partition without a leader", "bad"),
        ("Resolved: 1 partition without a leader", "good"),
    ]


def test_the_pauses_follow_the_looks_except_the_first():
    poller = ClusterPoller(ConnectionTarget((), None, 1.0))
    for took, interval in ((9.0, INTERVAL), (0.01, INTERVAL), (0.5, 5.0), (9.0, MAX_INTERVAL)):
        poller.take(replace(seen("a"), took=took))
        assert poller.interval == interval


async def test_whoever_comes_back_ends_the_long_pause(monkeypatch):
    monkeypatch.setattr(watching, "VIEWER_TIMEOUT", 0.0)  # everybody is away at once
    monkeypatch.setattr(watching, "IDLE_INTERVAL", 1000.0)
    looks = []

    async def look(client, before):
        looks.append(client)
        return seen("a")

    async def glance(client):
        return None

    monkeypatch.setattr(watching, "take_snapshot", look)
    monkeypatch.setattr(watching, "take_partial_snapshot", glance)
    poller = ClusterPoller(ConnectionTarget((), None, 1.0))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(poller._poll_forever, None)
        for count in range(1, 4):
            await poller.latest()
            with trio.fail_after(TIMEOUT):
                while len(looks) < count:
                    await trio.sleep(0.01)
        nursery.cancel_scope.cancel()


def test_a_look_that_takes_too_long_is_told(monkeypatch):
    monkeypatch.setattr(watching, "time", SimpleNamespace(time=time.time, monotonic=lambda: 100.0))
    poller = ClusterPoller(ConnectionTarget((), None, 1.0))
    poller.take(seen("a"))
    poller._begun += 1
    assert health_document(poller, ())["level"] == "good"
    poller._begun_clock -= SLOW_POLL_MARGIN + 1
    found = overview_document(poller, poller.snapshot, ())
    assert found["level"] == "warn"
    assert "No complete answer for 4 seconds" in found["findings"][0]["detail"]
    assert {each["state"] for each in found["servers"]} == {"unknown"}


def test_rates_that_nobody_may_know_are_not_called_zero():
    snapshot = seen("a")
    row = summary_of(snapshot.metadata.streams["orders"], None, {})
    assert row_document(row)["in"] is None
    shown = overview_document(
        ClusterPoller(ConnectionTarget((), None, 1.0)), replace(snapshot, streams={"orders": row}), ()
    )
    assert shown["totals"]["in"] is None


def test_counts_of_a_silent_leader_are_kept_and_marked():
    stored = PartitionContents(0, 100, 99, stream_id="id", size_bytes=5000)
    before = replace(
        seen("ab"), described={"orders": StreamDescription("orders", None, {0: stored, 1: stored})}
    )
    silent = PartitionContents(problem=Problem("silent", "its leader b does not answer"))
    paused = replace(stored, size_bytes=None)
    now = {"orders": StreamDescription("orders", None, {0: paused, 1: silent})}
    described, outdated = with_last_known(now, before.metadata, before)
    row = summary_of(before.metadata.streams["orders"], described["orders"], {})
    assert (row.messages, row.size, row.problem, outdated) == (200, 10_000, silent.problem, {"orders": {1}})

    successor = replace(before.metadata.streams["orders"], creation_timestamp=2)
    assert with_last_known(now, Metadata({}, {"orders": successor}), before) == (now, {})


def test_total_says_how_many_streams_it_lacks():
    snapshot = seen("a")
    unknown = summary_of(snapshot.metadata.streams["orders"], None, {})
    snapshot = replace(snapshot, streams={"orders": unknown, "small": replace(unknown, messages=6)})
    totals = overview_document(ClusterPoller(ConnectionTarget((), None, 1.0)), snapshot, ())["totals"]
    assert (totals["messages"], totals["messages_uncounted"]) == (6, 1)


def test_a_server_that_does_not_answer_is_not_shown_as_up():
    problem = Problem("silent", "it does not report its state")
    snapshot = seen("a", ("a", replace(server("b"), problems=(problem,))))
    assert [(each["id"], each["state"]) for each in servers_of(snapshot)] == [
        ("b", "silent"),
        ("a", "active"),
    ]


def test_impaired_server_is_shown_with_its_cause():
    snapshot = seen("a", ("a", replace(server("b"), impairment="slow_disk")))
    assert [(each["state"], each["impairment"]) for each in servers_of(snapshot)] == [
        ("active", None),
        ("active", "slow_disk"),
    ]


def test_what_nobody_may_know_is_not_called_well():
    poller = ClusterPoller(ConnectionTarget((), None, 1.0))
    poller.take(replace(seen("a"), status=None, missing=("The health is not known.",)))
    assert health_document(poller, ())["level"] == "warn"  # a replica is not in sync, as everybody can see
    metadata = Metadata({}, {})
    poller.take(replace(seen("a"), status=None, metadata=metadata))
    assert health_document(poller, ())["level"] == "unknown"


def test_the_servers_are_shown_before_the_streams_are_known():
    poller = ClusterPoller(ConnectionTarget((), None, 1.0))
    first = replace(seen(""), metadata=Metadata({}, {}), partial=True)
    poller.take(first)
    shown = overview_document(poller, first, ())
    assert (shown["partial"], shown["level"], len(shown["servers"])) == (True, "good", 2)
    assert shown["totals"]["streams"] is None
    poller.take(seen("a"))
    assert list(poller.changes.all) == []
    assert poller.traffic.document()["time"] == [1.0]


def test_a_series_keeps_the_newest_points():
    series = TimeSeries(("in", "out"))
    for number in range(2 * POINTS):
        series.add(number, **{"in": number, "out": None})
    document = series.document()
    assert document["time"] == list(range(POINTS, 2 * POINTS))
    assert document["in"][-1] == 2 * POINTS - 1
    assert document["out"] == [None] * POINTS
    assert not any(isinstance(value, float) and math.isnan(value) for value in document["out"])


def test_series_of_what_is_gone_are_forgotten():
    many = KeyedTimeSeries(("lag",))
    many.add(1, {"a": {"lag": 1}, "b": {"lag": 2}})
    many.add(2, {"b": {"lag": 3}})
    assert many.document("b") == {"time": [1, 2], "lag": [2, 3]}
    assert many.document("a") == {"time": [], "lag": []}


def test_rates_and_the_time_of_the_newest_message(console, stubs):
    create(stubs, "grows")

    def grow():
        """A rate covers the time between the last two polls, so the stream has to keep growing."""
        publish(stubs, "grows")
        console.do("readonly-stream", name="grows", off=True)  # waits for a poll
        row = console.get("stream", name="grows")["stream"]
        return row["in"] > 0 and row

    assert until(grow)["newest"]
