"""A short run of the model test: fixed lists of steps, and the first seeds. `make model` runs it for long."""

import json
from collections import Counter
from copy import deepcopy

import pytest

from model import comparisons
from model.sites import two_sites
from model.state_machine import StepsFailed, run_seed
from model.steps import Scenario, play
from model.stream_model import Place, State

# Leaves a job in each state, a group and a cursor in the middle, and known ids.
BEGINNING = [
    ("create", {"partitions": 2}),
    ("publish", {"messages": [{"partition": n, "key": "ann", "message_id": f"id{n}"} for n in range(6)]}),
    ("publish", {"messages": [{"delay": "long"}, {"delay": "short"}, {"message_id": "id0"}]}),
    ("work", {"outcomes": ["done", "reject", "retry", "postpone"]}),
    ("read_group", {"count": 3}),
    ("set_cursor", {"message": 2}),
]
STORIES = {
    "one server": [
        ("pause", {}),
        ("restart", {}),
        ("erase", {"message": 4}),
        ("expire", {}),
        ("restart", {"kill": True}),
        ("retry_dead", {}),
        ("purge", {"message": 0}),
        ("work", {"outcomes": ["retry"]}),
        ("retention", {"keep": 2}),
    ],
    "deleted values": [("change_values", {})],
    "erasing a dropped job": [
        ("publish", {"messages": [{}, {}]}),
        ("drop_job", {"job": -1}),
        ("erase", {"message": -1}),
    ],
    "backups": [
        ("backup", {"s3": True}),
        ("erase", {"message": 0}),
        ("pause_queue", {}),
        ("pause", {}),
        ("restore", {"s3": True, "elsewhere": True}),
        ("retry_dead", {}),
        ("work", {"outcomes": ["reject", "retry"]}),
        ("restore", {"rename": True}),
        ("copy", {"elsewhere": True}),
        ("restore", {"backup": 0}),
    ],
    "restore to a time": [
        ("backup", {"s3": True}),
        ("erase", {"message": 4}),
        ("publish", {"messages": [{}]}),
        ("restore_until", {}),
    ],
    "mirrors": [
        ("edit_mirror", {"setting": "compression", "value": "zstd"}),
        ("await_mirror", {}),
        ("erase", {"message": 4}),
        ("edit", {"setting": "retention_max_age", "value": {"days": 30}}),
        ("edit_subjects", {}),
        ("work", {"outcomes": ["reject", "retry"]}),
        ("promote", {}),
        ("await_mirror", {}),
        ("work", {}),
        ("lose_source", {}),
    ],
}
# Leaves three appends of one key and one of another, with a job in each state.
KEYED_BEGINNING = [
    ("create", {"partitions": 2, "keyed": True}),
    ("append", {"count": 3}),
    ("append", {"key": "eve", "count": 2}),
    ("publish", {"messages": [{"key": "bob", "message_id": "id"}, {}]}),
    ("append", {"count": 2}),
    ("append", {"count": 2}),
    ("work", {"outcomes": ["done", "reject", "retry", "postpone"]}),
]
KEYED_STORIES = {
    "one server": [
        ("append", {"after": "older"}),
        ("append", {"after": "none"}),
        ("add_partition", {}),
        ("purge", {"message": 1}),
        ("erase", {"message": -1}),
        ("erase", {"message": 1}),
        ("restart", {"kill": True}),
        ("compact", {}),
        ("append", {"count": 2}),
        ("retention", {}),
        ("append", {"after": "none"}),
    ],
    "backups": [
        ("backup", {"s3": True}),
        ("erase", {"message": 2}),
        ("restore", {"s3": True, "elsewhere": True}),
        ("append", {"after": "older"}),
        ("compact", {}),
        ("append", {"count": 3}),
        ("copy", {"elsewhere": True}),
        ("append", {}),
        ("restore_until", {}),
    ],
    "mirrors": [
        ("await_mirror", {}),
        ("erase", {"message": 2}),
        ("compact", {}),
        ("append", {"count": 4}),
        ("promote", {}),
        ("append", {"after": "older"}),
        ("create_mirror", {}),
        ("append", {"count": 4}),
        ("lose_source", {}),
    ],
    "becoming keyed": [
        ("create", {"partitions": 2}),
        ("publish", {"messages": [{"key": "ann", "partition": 0}, {"key": "ann", "partition": 1}]}),
        ("make_keyed", {}),
        ("create", {}),
        ("publish", {"messages": [{"key": "ann"}, {"key": "bob"}, {"key": "ann"}]}),
        ("work", {"outcomes": ["reject"]}),
        ("await_mirror", {}),
        ("make_keyed", {}),
        ("append", {"count": 2}),
        ("promote", {}),
    ],
}


@pytest.fixture(scope="module")
def sites(tmp_path_factory):
    with two_sites(tmp_path_factory.mktemp("model")) as running:
        yield running


def _begun(sites, beginning=BEGINNING):
    """Take the first steps. Only the story "one server" compares after each of them."""
    scenario = Scenario(sites)
    for step in beginning:
        scenario.run(*step, compare=step is beginning[-1])
    return scenario


@pytest.mark.parametrize("story", STORIES)
def test_servers_agree_with_the_model(sites, story):
    if story == "one server":
        play(sites, BEGINNING + STORIES[story])
    else:
        scenario = _begun(sites)
        for step in STORIES[story]:
            scenario.run(*step)
        scenario.finish()


@pytest.mark.parametrize("story", KEYED_STORIES)
def test_keyed_streams_agree_with_the_model(sites, story):
    scenario = _begun(sites, KEYED_BEGINNING)
    for step in KEYED_STORIES[story]:
        scenario.run(*step)
    scenario.finish()


@pytest.mark.sample("0")
@pytest.mark.parametrize("seed", range(2))
@pytest.mark.long
def test_random_steps_agree_with_the_model(sites, seed):
    try:
        run_seed(sites, seed, Counter(), steps=15)
    except StepsFailed as failure:
        print(*map(json.dumps, failure.steps), sep="\n")
        raise failure.__cause__ from None


def test_comparison_notices_a_lost_message(sites):
    scenario = _begun(sites)
    client, stream = scenario.client, scenario.stream
    client.cluster.delete_message(stream.name, 1, partition=1)
    with pytest.raises(AssertionError, match="messages, by partition and offset"):
        comparisons.check_stream(client, stream)


def test_comparison_notices_a_repeated_job(sites):
    scenario = _begun(sites)
    client, stream = scenario.client, scenario.stream
    wrong = deepcopy(stream)
    wrong.queues["mail"].jobs[Place(0, 2)].state = State.DONE
    with pytest.raises(AssertionError, match="finished or delayed jobs that mail gets"):
        comparisons.check_recovery(client, [wrong], 0)
