"""Work queues: their jobs, a retry and a purge."""

import pytest
from queue_support import GROUP, with_jobs_in_each_state

from liftbridge.client import sync


@pytest.fixture
def name(shared):
    with sync.connect(shared.address) as client:
        return with_jobs_in_each_state(client)


def test_a_queue_is_shown_with_its_jobs(console, name):
    found = console.get("queue", stream=name, group=GROUP)
    states = [found["queue"][state] for state in ("waiting", "in_progress", "delayed", "dead", "done")]
    assert (states, found["queue"]["problems"]) == ([2, 0, 1, 1, 1], [])
    assert [(job["partition"], job["offset"], job["deliveries"]) for job in found["jobs"]] == [(0, 2, 1)]
    assert found["history"]["waiting"][-1] == 2
    assert console.get("queues", search=name.upper())["rows"] == [found["queue"]]
    assert "no queue" in console.get("queue", 404, stream=name, group="<nobody>")["error"]


def test_dead_jobs_are_retried_and_open_ones_dropped(console, name):
    assert console.do("retry-queue", stream=name, group=GROUP)["done"] == "1 dead job sent back"
    assert console.do("purge-queue", stream=name, group=GROUP, dead=True)["done"] == "0 jobs dropped"
    assert console.do("purge-queue", stream=name, group=GROUP)["done"] == "4 jobs dropped"
    assert console.get("queue", stream=name, group=GROUP)["queue"]["waiting"] == 0
