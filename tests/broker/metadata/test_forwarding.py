"""Metadata operations have the same results on every server of a cluster."""

from __future__ import annotations

import shutil
from functools import partial

import pytest
import trio
import trio.testing
from controllers import controllers_of
from metadata_cases import create

from liftbridge.broker.metadata import controller as controller_module
from liftbridge.broker.metadata.controller import LEADER_UNKNOWN_TEXT
from liftbridge.broker.metadata.controller_client import _index
from liftbridge.broker.metadata.forwarding import OUTCOME_UNKNOWN_TEXT, PROPOSE
from liftbridge.broker.metadata.raft_node import NotRaftLeaderError
from liftbridge.broker.metadata.state_machine import (
    MetadataStateMachine,
)
from liftbridge.core.metadata.model import StreamSettings
from liftbridge.core.metadata.operations import (
    DeleteStreamOperation,
    JoinGroupOperation,
    PauseStreamOperation,
)
from liftbridge.core.metadata.state import ClusterState
from liftbridge.core.raft import RaftMembership, RaftStateSnapshot, SnapshotMeta
from liftbridge.proto.internal_pb2 import MetadataAnswer
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.reasons import Reason

# The tests expect leaders to stay, and a write to a journal can outlast the election timeout.
pytestmark = pytest.mark.usefixtures("unsynced", "instant_threads")


async def test_change_is_visible_on_the_asked_server_at_once(tmp_path):
    async with controllers_of(tmp_path) as controllers:
        await controllers.leader()
        for name, controller in controllers.running.items():
            heard = []
            controller.subscribe(
                lambda index, operation, outcome, heard=heard: heard.append(operation), lambda: None
            )
            stream = await controller.catalog.create_stream(name=f"s{name}", subject=f"s{name}")
            assert controller.state.stream(f"s{name}") == stream
            assert heard[-1].name == f"s{name}"
        # Whoever is asked next knows of what another one was told, whether it has heard of it already or not.
        for name, controller in controllers.running.items():
            gone = name % 3 + 1
            assert (await controller.catalog.delete_stream(f"s{gone}")).name == f"s{gone}"
            with pytest.raises(MetadataError, match="No such stream"):
                await controller.catalog.delete_stream(f"s{gone}")
        states = {controller.state.snapshot() for controller in controllers.running.values()}
        indices = {controller.consensus.applied for controller in controllers.running.values()}
        assert len(indices) > 1 or len(states) == 1


async def test_stream_that_all_servers_need_at_once_is_created_once(tmp_path):
    async with controllers_of(tmp_path) as controllers:
        leader = controllers.running[await controllers.leader()]
        followers = [each for each in controllers.running.values() if each is not leader]
        both_decided, decided, created = trio.Event(), [], []

        async def need(controller):
            ask = controller._client.ask

            async def ask_after_both_decisions(kind, payload):
                if kind == PROPOSE:
                    decided.append(controller)
                    if len(decided) == len(followers):
                        both_decided.set()
                    await both_decided.wait()
                return await ask(kind, payload)

            controller._client.ask = ask_after_both_decisions
            fields = {"replication_factor": 1, "partitions": 1, "settings": StreamSettings()}
            creation = partial(controller.catalog.build_creation, name="shared", subject="shared", **fields)
            created.append(await controller.catalog.create_if_missing("shared", creation))
            assert "shared" in controller.state.streams

        async with trio.open_nursery() as nursery:
            for each in followers:
                nursery.start_soon(need, each)
        assert sorted(created) == [False, True]
        assert not await leader.catalog.create_if_missing("shared", pytest.fail)


async def test_server_answers_after_applying_a_late_commit(tmp_path, nursery):
    async with controllers_of(tmp_path) as controllers:
        asked = controllers.running[await controllers.follower()]
        deliver = asked.consensus.deliver

        async def late(message) -> None:
            await trio.sleep(0.05)
            deliver(message)

        asked.consensus.deliver = partial(nursery.start_soon, late)
        stream = await asked.catalog.create_stream(name="orders", subject="orders")
        assert asked.state.stream("orders") == stream
        asked.consensus.deliver = deliver


async def test_refusals_are_equal_on_all_servers(tmp_path):
    async with controllers_of(tmp_path) as controllers:
        leader = controllers.running[await controllers.leader()]
        await leader.catalog.create_stream(name="orders", subject="orders")
        refusals = []
        for controller in controllers.running.values():
            with pytest.raises(MetadataError) as caught:
                await controller.catalog.create_stream(name="orders", subject="orders")
            refusals.append((caught.value.code, caught.value.text))
        assert len(set(refusals)) == 1
        assert refusals[0][0] is Reason.ALREADY_EXISTS


async def test_deposed_leader_refuses_nothing_with_outdated_state(tmp_path):
    """It still considers itself the leader, and its state is old."""
    async with controllers_of(tmp_path) as controllers:
        name = await controllers.leader()
        old = controllers.running[name]
        for stream in ("deleted", "kept"):
            await old.catalog.create_stream(name=stream, subject=stream)
        controllers.freeze(name)
        new = controllers.running[await controllers.leader()]
        await new.catalog.delete_stream("deleted")
        await new.catalog.create_stream(name="created", subject="created")
        assert old.is_leader
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(old.catalog.create_stream, name="deleted", subject="deleted"))
            nursery.start_soon(old.catalog.delete_stream, "created")
            await trio.testing.wait_all_tasks_blocked()
            controllers.thaw(name)
        assert set(old.state.streams) == {"deleted", "kept"}
        with pytest.raises(MetadataError, match="No such stream"):
            await old.catalog.delete_stream("created")


async def test_concurrent_creates_on_all_servers_create_one_stream_each(tmp_path):
    async with controllers_of(tmp_path) as controllers:
        await controllers.leader()
        created, refused = [], []

        async def create_one(controller, number: int) -> None:
            try:
                created.append(await controller.catalog.create_stream(name=f"s{number}", subject="s"))
            except MetadataError as error:
                assert error.code is Reason.ALREADY_EXISTS
                refused.append(number)

        async with trio.open_nursery() as nursery:
            for number in range(30):
                for controller in controllers.running.values():
                    nursery.start_soon(create_one, controller, number)
        assert sorted(stream.name for stream in created) == sorted(f"s{number}" for number in range(30))
        assert len(refused) == 60


async def test_requests_succeed_after_loss_of_the_leader(tmp_path):
    async with controllers_of(tmp_path) as controllers:
        leader = await controllers.leader()
        asked = await controllers.follower()
        await controllers.stop(leader)
        stream = await controllers.running[asked].catalog.create_stream(name="orders", subject="orders")
        await controllers.start(leader)
        assert await controllers.running[leader].catalog.delete_stream("orders") == stream


async def test_operation_with_lost_answer_is_retried_and_applied_once(tmp_path):
    async with controllers_of(tmp_path) as controllers:
        leader, asked = await controllers.leader(), await controllers.follower()
        controllers.swallow = [leader] * 2
        stream = await controllers.running[asked].catalog.create_stream(name="orders", subject="orders")
        assert controllers.swallow == []
        assert controllers.running[leader].state.stream("orders") == stream
        controllers.swallow = [leader]
        pause = PauseStreamOperation("orders", stream.stream_id, (0,), False, 5)
        assert (await controllers.running[asked].propose(pause)).partitions[0].paused
        controllers.swallow = [leader]
        deleted = await controllers.running[asked].catalog.delete_stream("orders")
        assert deleted.stream_id == stream.stream_id
        assert controllers.swallow == []


async def test_one_of_two_concurrent_deletions_succeeds_despite_lost_answers(tmp_path):
    async with controllers_of(tmp_path) as controllers:
        leader = await controllers.leader()
        stream = await controllers.running[leader].catalog.create_stream(name="orders", subject="orders")
        controllers.swallow = [leader] * 2
        answers = []

        async def delete(controller) -> None:
            try:
                answers.append(await controller.catalog.delete_stream("orders"))
            except MetadataError as error:
                answers.append(error.code)

        async with trio.open_nursery() as nursery:
            for name in controllers.running.keys() - {leader}:
                await controllers.running[name].refresh()
                nursery.start_soon(delete, controllers.running[name])
        assert controllers.swallow == []
        assert Reason.NOT_FOUND in answers and stream in answers


async def test_creator_is_confirmed_although_another_stream_has_the_name(tmp_path):
    async with controllers_of(tmp_path) as controllers:
        leader, asked = await controllers.leader(), await controllers.follower()
        controllers.swallow = [leader]

        async def replace() -> None:
            await controllers.running[leader].catalog.delete_stream("orders")
            await controllers.running[leader].catalog.create_stream(name="orders", subject="others")

        controllers.meanwhile = replace
        created = await controllers.running[asked].catalog.create_stream(name="orders", subject="orders")
        assert created.subject == "orders"
        assert controllers.running[asked].state.stream("orders").subject == "others"


def test_outcome_of_operation_in_a_snapshot_is_unknown(tmp_path):
    metadata, ahead = MetadataStateMachine(tmp_path), ClusterState()
    metadata.apply(1, create("first", 1).encode())
    for index in (1, 2):
        ahead.apply(index, create(f"stream{index}", index))
    snapshot = RaftStateSnapshot(SnapshotMeta(2, 1, RaftMembership(frozenset({1}))), ahead.snapshot())
    with metadata.watching(create("stream2", 2)) as before:
        metadata.restore(snapshot)
        with metadata.watching(create("stream2", 2)) as after:
            metadata.apply(3, create("third", 3).encode())
    with pytest.raises(MetadataError) as caught:
        before.success()
    assert caught.value.text == OUTCOME_UNKNOWN_TEXT
    assert after.success() is None


def test_results_of_other_operations_are_not_kept(tmp_path):
    metadata = MetadataStateMachine(tmp_path)
    with metadata.watching(create("second", 2)) as watch:
        for index, name in enumerate(["first", "second", "third"], 1):
            metadata.apply(index, create(name, index).encode())
    assert list(watch.applied) == [2]
    assert watch.outcome_at(2).name == "second"


async def test_unrepeatable_operation_is_not_retried(tmp_path):
    async with controllers_of(tmp_path) as controllers:
        leader, asked = await controllers.leader(), await controllers.follower()
        await controllers.running[asked].catalog.create_stream(name="orders", subject="orders")
        controllers.swallow = [leader]
        join = JoinGroupOperation("g", "c", ("orders",), "node1")
        with pytest.raises(MetadataError) as caught:
            await controllers.running[asked].propose(join)
        assert caught.value.text == OUTCOME_UNKNOWN_TEXT
        assert "g" in controllers.running[leader].state.groups


async def test_disconnected_server_reports_no_controller(tmp_path, monkeypatch):
    monkeypatch.setattr(controller_module, "CONTROLLER_TIMEOUT", 0.5)
    async with controllers_of(tmp_path) as controllers:
        leader, asked = await controllers.leader(), await controllers.follower()
        controllers.cut.add(asked)
        with pytest.raises(MetadataError) as caught:
            await controllers.running[asked].catalog.create_stream(name="orders", subject="orders")
        assert (caught.value.code, caught.value.text) == (Reason.INTERNAL, LEADER_UNKNOWN_TEXT)
        # The leader steps down when it hears of nobody; what it was asked meanwhile may yet be agreed on.
        controllers.cut = {leader}
        with pytest.raises(MetadataError) as caught:
            await controllers.running[leader].catalog.create_stream(name="orders", subject="orders")
        assert caught.value.text in (LEADER_UNKNOWN_TEXT, OUTCOME_UNKNOWN_TEXT)
        controllers.cut.clear()


async def test_disconnected_leader_completes_the_request_after_reconnecting(tmp_path):
    async with controllers_of(tmp_path) as controllers:
        leader = await controllers.leader()
        controllers.cut = {leader}
        async with trio.open_nursery() as nursery:

            async def ask() -> None:
                stream = await controllers.running[leader].catalog.create_stream(
                    name="orders", subject="orders"
                )
                assert controllers.running[leader].state.stream("orders") == stream

            nursery.start_soon(ask)
            other = await controllers.leader()
            assert other != leader
            controllers.cut.clear()
        assert await controllers.running[other].catalog.delete_stream("orders")


async def test_server_restored_from_snapshot_knows_deletions(tmp_path):
    async with controllers_of(tmp_path) as controllers:
        away = await controllers.follower()
        asked = controllers.running[await controllers.leader()]
        kept = await asked.catalog.create_stream(name="kept", subject="kept")
        await asked.catalog.create_stream(name="orders", subject="orders")
        await controllers.stop(away)
        for _ in range(20):
            await asked.catalog.delete_stream("orders")
            await asked.catalog.create_stream(name="orders", subject="orders")
        await asked.catalog.delete_stream("orders")
        back = await controllers.start(away)
        with pytest.raises(MetadataError, match="No such stream"):
            await back.catalog.delete_stream("orders")
        assert back.state.streams == {"kept": kept}


async def test_only_the_controller_applies_forwarded_operations(tmp_path):
    async with controllers_of(tmp_path) as controllers:
        follower = controllers.running[await controllers.follower()]
        leader = controllers.running[await controllers.leader()]
        assert await follower.answer_read(None) == MetadataAnswer(not_controller=True)
        assert await follower.answer_propose(create("orders").encode()) == MetadataAnswer(not_controller=True)
        assert decode_answer(await leader.answer_read(None)) == leader.consensus.core.commit
        with pytest.raises(MetadataError, match="No such stream"):
            decode_answer(
                await leader.answer_propose(
                    DeleteStreamOperation("orders", create("orders").stream_id).encode()
                )
            )
        with pytest.raises(MetadataError) as caught:
            decode_answer(await leader.answer_propose(b"\xff"))
        assert caught.value.code is Reason.FAILED_PRECONDITION


async def members_are(controllers, names: set[int], *, voters: bool = True) -> None:
    """Wait until all know that those are the members, all with a vote."""
    nodes = {controllers.running[name].consensus.core.node_id for name in names}
    for name in names:
        core = controllers.running[name].consensus.core
        while core.members.voters != nodes:
            await trio.sleep(0.02)
            core = controllers.running[name].consensus.core


async def registered(controllers, *names: int) -> None:
    for name in names:
        await controllers.register(name, incarnation=100 + name)
        await controllers.unfence(name)


async def test_joined_server_becomes_voter(tmp_path):
    async with controllers_of(tmp_path, 1) as controllers:
        await registered(controllers, 1)
        stream = await controllers.running[1].catalog.create_stream(name="orders", subject="orders")
        for name in (2, 3):
            controllers.create_joining(name)
            joined = await controllers.start(name)
            await registered(controllers, name)
            assert joined.state.stream("orders") == stream
        await members_are(controllers, {1, 2, 3})
        # Whoever joined can do without who began.
        await controllers.stop(1)
        assert await controllers.running[3].catalog.delete_stream("orders") == stream


@pytest.mark.slow
async def test_server_with_replaced_disk_gets_a_new_node_id(tmp_path):
    async with controllers_of(tmp_path, 3) as controllers:
        await registered(controllers, 1, 2, 3)
        await members_are(controllers, {1, 2, 3})
        gone = await controllers.follower()
        old = controllers.running[gone].consensus.core.node_id
        await controllers.stop(gone)
        shutil.rmtree(tmp_path / f"node{gone}")
        controllers.create_joining(gone)
        await controllers.start(gone)
        await controllers.register(gone, incarnation=200)
        await controllers.unfence(gone)
        await members_are(controllers, {1, 2, 3})
        assert old not in controllers.running[gone].consensus.core.members.voters


@pytest.mark.slow
async def test_each_run_of_a_server_has_a_new_epoch(tmp_path):
    async with controllers_of(tmp_path, 3) as controllers:
        await registered(controllers, 1, 2, 3)
        name = await controllers.follower()
        first = await controllers.register(name, incarnation=100 + name)
        assert first.epoch == controllers.running[name].state.brokers[f"node{name}"].epoch
        second = await controllers.register(name, incarnation=300)
        assert first.epoch is None or first.epoch > second.epoch
        assert second.epoch is not None


async def test_server_without_cluster_can_only_register(tmp_path):
    async with controllers_of(tmp_path, 1) as controllers:
        controller = controllers.running[1]
        with pytest.raises(MetadataError, match="only a registration"):
            decode_answer(await controller.answer_register(create("orders").encode()))
        assert "orders" not in controller.state.streams


def decode_answer(answer):
    return _index(answer, changes=False)


@pytest.mark.parametrize(
    ("sent", "reason"),
    [("GROUP_NOT_FOUND", "GROUP_NOT_FOUND"), ("", "NOT_FOUND"), ("OF_A_NEWER_SERVER", "NOT_FOUND")],
)
def test_text_of_a_refusal_never_decides_its_reason(sent, reason):
    with pytest.raises(MetadataError) as raised:
        decode_answer(MetadataAnswer(code=5, reason=sent, text="No such stream: 'orders'"))
    assert (raised.value.code, raised.value.reason) == ("NOT_FOUND", reason)


def test_answer_has_an_index_or_a_reason():
    assert decode_answer(MetadataAnswer(index=7)) == 7
    with pytest.raises(NotRaftLeaderError):
        decode_answer(MetadataAnswer(not_controller=True))
    for garbage in (MetadataAnswer(), MetadataAnswer(code=99)):
        with pytest.raises(MetadataError) as raised:
            decode_answer(garbage)
        assert raised.value.code is Reason.INTERNAL
