"""`liftbridge queue`, and `liftbridge publish` with a delay."""

import pytest
from cli_support import cli, on_terminal
from queue_support import GROUP, counted, filled, with_jobs_in_each_state

from liftbridge.client import sync

pytestmark = pytest.mark.quick


@pytest.fixture(scope="module")
def client(shared):
    with sync.connect(shared.address) as connected:
        yield connected


@pytest.mark.one_address
def test_list_and_describe_show_the_jobs(shared, client):
    name = with_jobs_in_each_state(client)
    cells = cli(shared, "queue", "list", name).out.rstrip("\n").split("\t")
    assert cells[:8] + cells[9:] == [name, GROUP, "0", "2", "0", "1", "1", "1", "1.00"]
    (listed,) = cli(shared, "queue", "ls", name, "--json").documents
    assert (listed["group"], listed["waiting"], listed["deliveries_per_job"]) == (GROUP, 2, 1.0)
    (described,) = cli(shared, "queue", "describe", name, "--json").documents
    assert [job["offset"] for job in described["partitions"][0]["open_jobs"]] == [2]
    _, shown = on_terminal(shared, "queue", "describe", name, "--group", GROUP)
    assert "up to 5 of a job, with delays from 1s to 5m" in shown
    assert "COMES AGAIN" in shown


@pytest.mark.one_address
def test_retry_and_purge_change_the_jobs(shared, client):
    name = with_jobs_in_each_state(client)
    queue = (name, "--group", GROUP)
    assert cli(shared, "queue", "retry", *queue).out == "1 dead job sent back\n"
    assert cli(shared, "queue", "purge", *queue, "--dead").out == "0 dead jobs dropped\n"
    assert cli(shared, "queue", "purge", *queue, "--json").documents[0]["purged"] == 4
    assert "the queue is deleted" in cli(shared, "queue", "purge", *queue, "--delete").out
    for action in ("describe", "retry", "purge"):
        assert "there is no queue of group 'g'" in cli(shared, "queue", action, *queue, status=3).err


def test_single_jobs_are_listed_retried_and_dropped(shared, client):
    name = with_jobs_in_each_state(client)
    queue = (name, "--group", GROUP)
    cells = cli(shared, "queue", "dead", *queue).out.rstrip("\n").split("\t")
    assert cells[:3] + cells[4:] == ["0", "1", "1", "bad"]
    assert cli(shared, "queue", "retry", *queue, "--offset", "1").out == "job 1 of partition 0 is sent back\n"
    assert cli(shared, "queue", "retry", *queue, "--offset", "2").out == "job 2 of partition 0 is due now\n"
    assert cli(shared, "queue", "drop", *queue, "--offset", "4", "--json").documents[0]["before"] == "waiting"
    assert "neither open nor dead" in cli(shared, "queue", "retry", *queue, "--offset", "0", status=3).err
    assert (
        "No such partition" in cli(shared, "queue", "drop", *queue, "--offset", "0", "-p", "1", status=3).err
    )
    assert "add --offset" in cli(shared, "queue", "retry", *queue, "-p", "0", status=2).err
    counted(client, name, waiting=3, dead=0, delayed=0, purged=1)


def test_queue_is_paused_and_moved(shared, client):
    name = with_jobs_in_each_state(client)
    queue = (name, "--group", GROUP)
    assert f"`liftbridge queue pause {name} --group g`" in cli(shared, "stream", "pause", name).err
    assert cli(shared, "queue", "pause", *queue).out == "the queue is paused\n"
    assert "is paused" in cli(shared, "queue", "list", name).err
    assert cli(shared, "queue", "seek", *queue, "--to", "4", "--dry-run").out == "0\t4\t2\t1\n"
    counted(client, name, waiting=2, delayed=1)
    assert cli(shared, "queue", "seek", *queue, "--to", "1h ago").out == "0\t0\t0\t5\n"
    cli(shared, "queue", "resume", *queue)
    counted(client, name, waiting=5, delayed=0, dead=0, paused=False)


def test_publish_delays_jobs(shared, client):
    name = filled(client)
    cli(shared, "publish", name, "--delay", "1h", stdin=b"one\ntwo\n")
    cli(shared, "stream", "edit", name, "--retention-max-age", "7d")
    far = ("publish", "-s", name, "three", "--deliver-at", "2200-01-01T00:00:00Z")
    assert "--retention-max-age" in cli(shared, *far, status=1).err
    cli(shared, "stream", "edit", name, "--retention-max-age", "0")
    cli(shared, *far)
    cli(shared, "publish", "-s", name, "due", "--deliver-at", "@1000000000")
    with client.queue(name, group=GROUP) as jobs:
        assert next(jobs).value == b"due"
        counted(client, name, delayed=3)
    assert (
        "removes them before they are due"
        in cli(shared, "stream", "edit", name, "--retention-max-age", "1d").err
    )
    cli(shared, "stream", "delete", name, "--yes")  # it would be a problem of the shared server


@pytest.mark.parametrize(
    ("flags", "text"),
    [
        (["--delay", "10"], "not a duration"),
        (["--deliver-at", "tomorrow"], "not a time"),
        (["--delay", "1s", "--deliver-at", "now"], "not allowed with"),
        (["--delay", "1s", "--nats", "nats://127.0.0.1:1"], "leave --nats out"),
    ],
)
def test_wrong_delay_is_refused(shared, flags, text):
    assert text in cli(shared, "publish", "any", "value", *flags, status=2).err
