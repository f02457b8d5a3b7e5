"""An action whose dialog shows a plan does only what that plan says."""

import pytest
from calls import TIMEOUT, create, publish_many, read_all
from queue_support import GROUP, counted, with_jobs_in_each_state

from liftbridge.client import sync
from liftbridge.console.actions import ACTIONS
from liftbridge.proto import api_pb2


def fill(stubs, name, count=10):
    publish_many(stubs, name, [b"x"] * count, key=b"k", ackPolicy=api_pb2.ALL)
    return name


def shown(console, action, **given):
    """Return the plan of an action, and a function that confirms it."""
    preview = console.post(f"preview/{action}", **given)

    def confirm(status=200, **changed):
        return console.post(f"do/{action}?plan={preview['plan_id']}", status, **given | changed)

    return preview["plan"], confirm


def test_each_action_either_runs_or_plans():
    assert all((each.run is None) != (each.plan is None) for each in ACTIONS.values())


def test_plan_is_needed_and_fits_only_its_own_arguments_once(console, stubs):
    name = fill(stubs, create(stubs))
    console.post("do/purge-stream", 409, name=name, everything=True)
    plan, confirm = shown(console, "purge-stream", name=name, before="7d ago")
    assert plan == {"removed": 0, "sentences": []}
    assert "no longer valid" in confirm(409, before="10")["error"]
    confirm()
    confirm(409)
    assert len(read_all(stubs, name)) == 10


@pytest.mark.parametrize("stored", [0, 10])
def test_purge_keeps_what_has_arrived_since_its_plan(console, stubs, stored):
    name = fill(stubs, create(stubs), stored)
    plan, confirm = shown(console, "purge-stream", name=name, everything=True)
    fill(stubs, name, 3)
    assert confirm()["removed"] == plan["removed"] == stored
    assert len(read_all(stubs, name)) == 3


@pytest.mark.parametrize(
    ("action", "given"), [("edit-stream", {"settings": {"compact_enabled": "yes"}}), ("delete-stream", {})]
)
@pytest.mark.parametrize("stored", [0, 10])
def test_change_is_refused_if_it_would_remove_more_than_shown(console, stubs, action, given, stored):
    name = fill(stubs, create(stubs), stored)
    _, confirm = shown(console, action, name=name, **given)
    fill(stubs, name, 3)
    assert "nothing was changed" in confirm(409)["error"]
    assert len(read_all(stubs, name)) == stored + 3
    console.do(action, name=name, **given)


def test_group_is_reset_to_the_shown_position(console, stubs):
    name = fill(stubs, create(stubs))
    plan, confirm = shown(console, "reset-group", group=name, stream=name, to="latest")
    fill(stubs, name, 3)
    confirm()
    request = api_pb2.FetchCursorRequest(stream=name, cursorId=f"__group:{name}")
    assert stubs.FetchCursor(request, timeout=TIMEOUT).offset == plan["positions"][0]["after"] == 9


def test_more_jobs_than_shown_are_not_dropped(console, shared, stubs):
    with sync.connect(shared.address) as client:
        name = with_jobs_in_each_state(client)
        plan, confirm = shown(console, "purge-queue", stream=name, group=GROUP)
        assert plan == {"jobs": 3}
        fill(stubs, name)
        counted(client, name, waiting=12)
        confirm(409)
        counted(client, name, waiting=12, purged=0)
