"""`liftbridge queue`, and `liftbridge publish` with a delay."""

import pytest
from cli_support import cli, on_terminal
from queue_support import GROUP, counted, filled, with_jobs_in_each_state

from liftbridge.client import sync


@pytest.fixture(scope="module")
def client(shared):
    with sync.connect(shared.address) as connected:
        yield connected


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


def test_retry_and_purge_change_the_jobs(shared, client):
    name = with_jobs_in_each_state(client)
    queue = (name, "--group", GROUP)
    assert cli(shared, "queue", "retry", *queue).out == "1 dead job sent back\n"
    assert cli(shared, "queue", "purge", *queue, "--dead").out == "0 dead jobs dropped\n"
    assert cli(shared, "queue", "purge", *queue, "--json").documents[0]["purged"] == 4
    assert "the queue is deleted" in cli(shared, "queue", "purge", *queue, "--delete").out
    for action in ("describe", "retry", "purge"):
        assert "there is no queue of group 'g'" in cli(shared, "queue", action, *queue, status=3).err


def test_publish_delays_jobs(shared, client):
    name = filled(client)
    cli(shared, "publish", name, "--delay", "1h", stdin=b"one\ntwo\n")
    cli(shared, "publish", "-s", name, "three", "--deliver-at", "2200-01-01T00:00:00Z")
    cli(shared, "publish", "-s", name, "due", "--deliver-at", "@1000000000")
    with client.queue(name, group=GROUP) as jobs:
        assert next(jobs).value == b"due"
        counted(client, name, delayed=3)


@pytest.mark.parametrize(
    ("flags", "text"),
    [
        (["--delay", "10"], "no duration"),
        (["--deliver-at", "tomorrow"], "no time"),
        (["--delay", "1s", "--deliver-at", "now"], "not allowed with"),
        (["--delay", "1s", "--nats", "nats://127.0.0.1:1"], "leave --nats out"),
    ],
)
def test_wrong_delay_is_refused(shared, flags, text):
    assert text in cli(shared, "publish", "any", "value", *flags, status=2).err
