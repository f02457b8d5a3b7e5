"""A short run of the model test: fixed lists of steps, and the first seeds. `make model` runs it for long."""

from copy import deepcopy

import pytest

from model import comparisons
from model.sites import two_sites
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
}


@pytest.fixture(scope="module")
def sites(tmp_path_factory):
    with two_sites(tmp_path_factory.mktemp("model")) as running:
        yield running


@pytest.mark.parametrize("story", STORIES)
def test_servers_agree_with_the_model(sites, story):
    play(sites, BEGINNING + STORIES[story])


def _begun(sites):
    scenario = Scenario(sites)
    for step in BEGINNING:
        scenario.run(*step)
    return scenario.client, scenario.stream


def test_comparison_notices_a_lost_message(sites):
    client, stream = _begun(sites)
    client.cluster.delete_message(stream.name, 1, partition=1)
    with pytest.raises(AssertionError, match="messages, by partition and offset"):
        comparisons.check_stream(client, stream)


def test_comparison_notices_a_repeated_job(sites):
    client, stream = _begun(sites)
    wrong = deepcopy(stream)
    wrong.queues["mail"].jobs[Place(0, 2)].state = State.DONE
    with pytest.raises(AssertionError, match="finished or delayed jobs that mail gets"):
        comparisons.check_recovery(client, wrong, wrong, 0)
