"""Work queues: their jobs, what the overview says about them, and their changes."""

from datetime import timedelta

import pytest
from console_support import opened
from harness import Server, run_command
from queue_support import GROUP, counted, filled, with_jobs_in_each_state
from servers import until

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


def test_single_dead_jobs_are_listed_retried_and_dropped(shared, console):
    with sync.connect(shared.address) as client:
        name = filled(client, 3)
        with client.queue(name, group=GROUP) as jobs:
            for number in range(3):
                next(jobs).reject(f"reason {number}")
        counted(client, name, dead_letters=3)
        queue = {"stream": name, "group": GROUP}
        assert console.do("retry-job", partition=0, offset=1, **queue)["done"] == "Job 0/1 sent back"
        assert console.do("drop-job", partition=0, offset=0, **queue)["done"] == "Job 0/0 dropped"
        assert (
            "neither open nor dead" in console.do("retry-job", 404, partition=0, offset=0, **queue)["error"]
        )
        (job,) = console.get("dead-jobs", **queue)["jobs"]
        assert (job["offset"], job["reason"], job["deliveries"], job["letter"]) == (2, "reason 2", 1, 2)
        counted(client, name, waiting=1, dead=1)


def test_dead_jobs_have_their_key_and_the_beginning_of_their_value(shared, console):
    with sync.connect(shared.address) as client:
        name = filled(client)
        client.publish(name, b"v" * 100_000, key=b"customer")
        client.publish(name, b"\xff")
        for group in ("other", GROUP):
            with client.queue(name, group=group, ordered=True) as jobs:
                next(jobs).reject()
                next(jobs).reject()
        counted(client, name, dead_letters=2)
    assert console.get("queue", stream=name, group=GROUP)["queue"]["ordered"]
    long, binary = console.get("dead-jobs", stream=name, group=GROUP)["jobs"]
    assert (long["key"]["text"], long["value"]["text"][:3], long["value"]["cut"]) == ("customer", "vvv", True)
    assert (binary["key"], binary["value"]["base64"]) == (None, "/w==")


def test_overview_shows_dead_jobs_and_queues_without_workers_or_paused(console, name):
    def notes():
        findings = console.get("overview")["findings"]
        return {each["key"] for each in findings if {"stream": name, "group": GROUP} in each["queues"]}

    until(lambda: notes() == {"dead-jobs", "no-workers"})
    console.do("pause-queue", stream=name, group=GROUP)
    until(lambda: notes() == {"dead-jobs", "paused-queues"})
    console.do("resume-queue", stream=name, group=GROUP)
    assert not console.get("queue", stream=name, group=GROUP)["queue"]["paused"]


def test_dead_letter_that_is_published_again_retries_its_job(shared, console, name):
    letter = {"name": f"{name}.dead", "partition": 0, "offset": 0}
    job = {"stream": name, "group": GROUP, "partition": 0, "offset": 1}
    assert console.post("preview/publish-again", **letter)["plan"]["job"] == job
    assert "was sent back to the queue of group g" in console.do("publish-again", **letter)["done"]
    command = "stream", "publish-again", f"{name}.dead", "0", "--server", shared.address
    assert "is already back in the queue" in run_command(*command).out
    with sync.connect(shared.address) as client:
        counted(client, name, waiting=3, dead=0)
        client.cluster.drop_job(name, GROUP, 1)
        assert f"--to {name}" in run_command(*command).err
        assert "at offset 5" in run_command(*command, "--to", name).out
        assert client.latest(f"{name}.dead").offset == 0


def test_blocked_queue_and_lost_jobs_are_problems(tmp_path):
    def problems():
        health = console.get("health")
        return health["level"] == "good", {each["key"].split(":")[1] for each in health["findings"]}

    with (
        Server(tmp_path, {"cursors.stream.partitions": 1, "queues.max.open.jobs": 1}) as server,
        sync.connect(server.address) as client,
        opened(server.address, allow_changes=True) as console,
    ):
        name = filled(client, 2, segment_max_bytes=1, cleaner_interval=timedelta(milliseconds=50))
        with client.queue(name, group=GROUP) as jobs:
            first = next(jobs)
            until(lambda: problems() == (False, {"queue_blocked"}))
            first.done()
        for _ in range(3):
            client.publish(name, b"")
        client.cluster.edit_stream(name, retention_max_messages=1)
        until(lambda: problems() == (False, {"jobs_lost"}))
        assert console.get("queue", stream=name, group=GROUP)["queue"]["lost"] > 0
        console.do("purge-queue", stream=name, group=GROUP, lost=True)
        until(lambda: problems() == (True, set()))
