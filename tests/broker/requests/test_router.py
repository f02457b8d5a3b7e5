"""Requests to one server, to several, and to the leaders of partitions."""

import pytest
import trio
from routers import Routers

from liftbridge.broker.requests import BYTES, TEXT, NoResponse, PeerRequest, ResponseLostError, answered
from liftbridge.proto import internal_pb2

GREET = PeerRequest("greet", TEXT, TEXT)


def greeting(*names):
    routers = Routers(*names)
    for name, router in routers.items():

        async def greet(question, name=name):
            await trio.sleep(1)
            return f"{name} {question}"

        router.serve(GREET, greet)
    return routers


async def lose():
    raise ResponseLostError("the link was lost")


async def test_each_failure_is_a_value(autojump_clock):
    routers = greeting("own", "well", "down", "lost", "slow")
    routers["old"] = Routers("old")["old"]
    routers.down, routers.faults = {"down"}, {"lost": lose, "slow": trio.sleep_forever}
    responses = await routers["own"].ask_all(routers, GREET, "hi", 2)
    assert list(responses.items()) == [
        ("own", "own hi"),
        ("well", "well hi"),
        ("down", NoResponse("there is no link to down")),
        ("lost", NoResponse("the link was lost", lost=True)),
        ("slow", NoResponse("no answer within 2 seconds", late=True)),
        ("old", NoResponse("this server has no handler for 'greet'", declined=True)),
    ]
    assert list(answered(responses)) == ["own", "well"]
    assert trio.current_time() == 2


async def test_own_server_is_called_without_a_timeout(autojump_clock):
    routers = greeting("own")
    assert await routers["own"].ask("own", GREET, "hi", 0.1) == "own hi"
    assert not routers.asked


async def test_unreadable_answer_may_have_had_an_effect(autojump_clock, caplog):
    routers = Routers("own", "other")

    async def garble(_):
        return b"\xff"

    routers["other"].serve(PeerRequest("page", BYTES, BYTES), garble)
    assert (await routers["own"].ask("other", PeerRequest("page", BYTES, internal_pb2.CursorPage), b"")).lost
    assert "a request of kind page cannot be decoded" in caplog.text


async def test_each_leader_gets_one_question(autojump_clock):
    routers = greeting("own", "other")
    routers.leaders = {0: "other", 1: "own", 2: "other", 3: ""}
    found = await routers["own"].ask_leaders("t", range(4), GREET, str, 5)
    assert (sorted(found.answers), found.pending) == (["other [0, 2]", "own [1]", "own [3]"], {})


async def test_only_open_partitions_are_asked_about_again_at_their_new_leader(autojump_clock):
    routers, attempts = greeting("own", "old", "new"), []
    routers.leaders, routers.down = {0: "old", 1: "own"}, {"old"}

    async def prepare(numbers):
        attempts.append(numbers)
        routers.leaders[0] = "old" if len(attempts) < 3 else "new"

    found = await routers["own"].ask_leaders("t", range(2), GREET, str, 5, prepare=prepare)
    assert (found.answers, attempts) == (["own [1]", "new [0]"], [[0, 1], [0], [0]])


@pytest.mark.parametrize(
    ("leaders", "obstacle"),
    [
        (("own", ""), (1, "nobody leads it")),
        (("own", "new", "dead"), (2, "its leader dead does not answer")),
        (("own", "new"), (1, "its leader new runs, but has not taken it over yet")),
    ],
)
async def test_healthy_server_is_not_blamed_for_a_missing_answer(autojump_clock, leaders, obstacle):
    routers = greeting("own", "new", "dead")
    routers.leaders, routers.down = dict(enumerate(leaders)), {"dead"}
    found = await routers["own"].ask_leaders(
        "t", routers.leaders, GREET, str, 5, is_final=lambda numbers, _: numbers == [0]
    )
    assert found.obstacle() == obstacle


async def test_successor_is_not_blamed_for_the_time_that_a_silent_leader_has_used_up(autojump_clock):
    routers = greeting("own", "old", "new")
    routers.leaders = {0: "old"}

    async def fail_over():
        routers.leaders[0] = "new"
        await trio.sleep_forever()

    routers.faults["old"] = fail_over
    found = await routers["own"].ask_leaders("t", [0], GREET, str, 5)
    assert found.obstacle() == (0, "its leader old does not answer")


async def test_last_response_is_returned_at_the_timeout(autojump_clock):
    routers = greeting("own", "other")
    routers.leaders = {0: "other"}
    assert await routers["own"].ask_leader("t", 0, GREET, "no", 5, is_final=lambda _: False) == "other no"
    assert trio.current_time() == 5
    routers.faults["other"] = trio.sleep_forever
    assert (await routers["own"].ask_leader("t", 0, GREET, "hi", 5)).late
