"""Consumer groups: members, positions, lag, and a reset with its plan."""

import pytest
from calls import TIMEOUT, create, publish

from liftbridge.proto import api_pb2


@pytest.fixture(scope="module")
def billing(stubs):
    """A group that has handled two of five messages and has no members."""
    create(stubs, "invoices")
    for number in range(5):
        publish(stubs, "invoices", b"%d" % number)
    request = api_pb2.SetCursorRequest(stream="invoices", partition=0, cursorId="__group:billing", offset=1)
    stubs.SetCursor(request, timeout=TIMEOUT)
    return "billing"


def test_a_group_without_members_has_its_lag(console, billing):
    (row,) = console.get("groups", search="BILL")["rows"]
    assert (row["id"], row["members"], row["lag"], row["streams"]) == (billing, 0, 3, ["invoices"])
    found = console.get("group", id=billing)
    assert found["positions"][0].pop("lag_seconds") >= 0
    assert found["positions"][0].pop("commit_time") == row["commit_time"] > 0
    assert found["positions"] == [
        {
            "stream": "invoices",
            "partition": 0,
            "position": 1,
            "end": 4,
            "lag": 3,
            "member": None,
            "lost": 0,
            "skipped": [],
            "held": None,
            "held_seconds": None,
        }
    ]
    assert found["lags"]["lag"][-1] == 3
    assert "no group" in console.get("group", 404, id="<nobody>")["error"]


def test_a_member_is_shown_with_what_it_reads(console, stubs):
    create(stubs, "shared-work", partitions=2)
    request = api_pb2.JoinConsumerGroupRequest(groupId="workers", consumerId="one", streams=["shared-work"])
    stubs.JoinConsumerGroup(request, timeout=TIMEOUT)
    found = console.get("group", id="workers")
    assert found["members"] == [{"id": "one", "streams": {"shared-work": [0, 1]}}]
    assert {each["member"] for each in found["positions"]} == {"one"}
    refused = console.do("reset-group", 409, group="workers", stream="shared-work", to="earliest")
    assert "with 1 member: 'one'" in refused["error"]


def test_a_reset_shows_its_plan_and_does_it(console, billing):
    preview = console.post("preview/reset-group", group=billing, stream="invoices", to="4")
    assert preview["command"] == "liftbridge group reset billing --to 4 --stream invoices"
    assert preview["plan"]["positions"] == [{"stream": "invoices", "partition": 0, "before": 1, "after": 3}]
    assert console.get("group", id=billing)["positions"][0]["position"] == 1
    console.do("reset-group", group=billing, stream="invoices", to="4")
    assert console.get("group", id=billing)["positions"][0]["position"] == 3


@pytest.mark.direct_only
def test_readers_show_that_servers_filter_a_live_view(console, stubs):
    name = create(stubs, partitions=2)
    console.do("reset-group", group="watching", stream=name, to="earliest")
    console.get("news", stream=name, view="1", key="k", exact=1)
    found = console.get("readers", name=name)
    assert [(each["kind"], each["partitions"]) for each in found["rows"]] == [
        ("group", 2),
        ("subscription", 2),
    ]
    assert "filtered" in found["rows"][1]["details"]
    console.do("delete-group", group="watching")
    assert console.get("readers", name=name)["found"] == 1
    console.do("delete-group", 404, group="watching")
