"""The group coordinator with a real controller and journal, on a simulated clock."""

from __future__ import annotations

import pytest
import trio
from metadata_cases import create
from waiting import spin_until

from liftbridge.broker.config import GroupsConfig
from liftbridge.broker.datadir.identity import DataDirectory
from liftbridge.broker.forwarding.errors import WrongServerError
from liftbridge.broker.groups.consumer_groups import ConsumerGroupManager
from liftbridge.broker.groups.coordinators import CoordinatorElection
from liftbridge.broker.metadata.controller import MetadataController
from liftbridge.broker.metadata.journal import JournalError, MetadataJournal
from liftbridge.core.metadata.groups import MAX_MEMBERS
from liftbridge.core.metadata.operations import (
    ChangeCoordinatorOperation,
    CreateStreamOperation,
    JoinGroupOperation,
    LeaveGroupOperation,
    member_changes,
)
from liftbridge.core.metadata.placement import ReplicaPlacement
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.reasons import Reason

SECOND = 10**9
FOUR = (ReplicaPlacement(("node1",), "node1"),) * 4


@pytest.fixture
def data(tmp_path):
    directory = DataDirectory.open(tmp_path / "data", "node1")
    yield directory
    directory.close()


@pytest.fixture
async def controller(data, nursery):
    controller = await MetadataController.start(
        data, namespace="test", bootstrap=True, clock=lambda: 1, snapshot_entries=20
    )
    await controller.propose(create("a", partitions=FOUR))
    yield controller
    await controller.close()


@pytest.fixture
async def groups(controller, nursery):
    groups = ConsumerGroupManager(controller, GroupsConfig(consumer_timeout=10 * SECOND))
    await nursery.start(groups.run)
    return groups


def applied(controller):
    """Operations that are applied from now on."""
    seen = []
    controller.subscribe(lambda index, operation, outcome: seen.append(operation), lambda: None)
    return seen


async def wait_idle(controller):
    """Let everything happen that is due, an operation under way included."""
    await trio.testing.wait_all_tasks_blocked()
    async with controller._turns.turn():
        pass
    await trio.testing.wait_all_tasks_blocked()


async def test_each_member_is_removed_after_its_own_timeout(controller, groups, mock_clock):
    seen = applied(controller)
    members = {name: (await groups.join("g", name, ["a"])).members[name] for name in ("c1", "c2", "c3")}
    epoch = controller.state.groups["g"].epoch
    mock_clock.jump(9)
    groups.assignments("g", "c2", epoch)
    await wait_idle(controller)
    assert [operation for operation in seen if isinstance(operation, LeaveGroupOperation)] == []
    mock_clock.jump(1)
    await spin_until(lambda: list(controller.state.groups["g"].members) == ["c2"])
    assert set(member_changes(seen[-1])) == {
        LeaveGroupOperation("g", name, members[name].joined, expired=True) for name in ("c1", "c3")
    }
    mock_clock.jump(8)
    await wait_idle(controller)
    assert "g" in controller.state.groups
    mock_clock.jump(1)
    await spin_until(lambda: "g" not in controller.state.groups)


async def test_member_that_joins_again_gets_a_new_timeout(controller, groups, mock_clock):
    await groups.join("g", "c1", ["a"])
    await groups.join("g", "c2", ["a"])
    mock_clock.jump(5)
    await groups.leave("g", "c1")
    await groups.join("g", "c1", ["a"])
    mock_clock.jump(5)
    await spin_until(lambda: list(controller.state.groups["g"].members) == ["c1"])
    mock_clock.jump(5)
    await spin_until(lambda: "g" not in controller.state.groups)


async def test_request_during_other_operations_renews_the_membership(controller, groups, mock_clock):
    """The request arrives after the timeout, while the removal waits for other operations."""
    epoch = (await groups.join("g", "c1", ["a"])).epoch
    seen = applied(controller)
    async with controller._turns.turn():
        mock_clock.jump(10)
        await trio.testing.wait_all_tasks_blocked()
        groups.assignments("g", "c1", epoch)
    await controller.propose(create("b", 2))
    assert [type(operation) for operation in seen] == [CreateStreamOperation]
    assert "c1" in controller.state.groups["g"].members


async def test_member_being_removed_gets_an_error(controller, groups, mock_clock, monkeypatch):
    epoch = (await groups.join("g", "c1", ["a"])).epoch
    written, go_on = trio.Event(), trio.Event()
    save = MetadataJournal.save

    def slow(*arguments):
        trio.from_thread.run_sync(written.set)
        trio.from_thread.run(go_on.wait)
        save(*arguments)

    monkeypatch.setattr(MetadataJournal, "save", slow)
    mock_clock.jump(10)
    await written.wait()
    with pytest.raises(MetadataError, match="silent for too long") as caught:
        groups.assignments("g", "c1", epoch)
    assert caught.value.code is Reason.FAILED_PRECONDITION
    go_on.set()
    await spin_until(lambda: "g" not in controller.state.groups)


async def test_removal_with_a_lost_answer_is_not_retried(controller, groups, mock_clock, monkeypatch):
    await groups.join("g", "c1", ["a"])
    change, tried = controller.change, []

    async def lost(decide):
        tried.append(decide)
        await change(decide)
        raise MetadataError(Reason.INTERNAL, "the controller is gone")

    monkeypatch.setattr(controller, "change", lost)
    mock_clock.jump(10)
    await spin_until(lambda: "g" not in controller.state.groups)
    await wait_idle(controller)
    mock_clock.jump(10)
    await wait_idle(controller)
    assert len(tried) == 1


async def test_failed_removal_of_a_member_is_retried(controller, groups, mock_clock, monkeypatch, caplog):
    await groups.join("g", "c1", ["a"])
    await groups.join("g", "c2", ["a"])
    tried = []

    def failing(*arguments):
        tried.append(arguments)
        raise JournalError("the disk is full")

    with monkeypatch.context() as patch:
        patch.setattr(MetadataJournal, "save", failing)
        mock_clock.jump(10)
        await spin_until(lambda: len(tried) == 1)
        await wait_idle(controller)
        groups.assignments("g", "c1", controller.state.groups["g"].epoch)
        mock_clock.jump(9.5)
        await wait_idle(controller)
        assert len(tried) == 1, "it waits for another time-out"
    mock_clock.jump(0.5)
    await spin_until(lambda: "g" not in controller.state.groups)
    complaints = [entry for entry in caplog.records if "cannot be removed" in entry.message]
    assert len(complaints) == 1, "once for all of them"


async def test_suspended_coordinator_removes_no_member_at_once(controller, groups, mock_clock):
    await groups.join("g", "c1", ["a"])
    await wait_idle(controller)
    mock_clock.jump(13)
    await wait_idle(controller)
    mock_clock.jump(9.9)
    await wait_idle(controller)
    assert "g" in controller.state.groups
    mock_clock.jump(0.1)
    await spin_until(lambda: "g" not in controller.state.groups)


async def test_restored_member_gets_a_full_timeout(controller, mock_clock, nursery):
    await controller.propose(JoinGroupOperation("g", "c1", ("a",), "node1"))
    await controller.propose(JoinGroupOperation("other", "c1", ("a",), "node2"))
    mock_clock.jump(1000)
    groups = ConsumerGroupManager(controller, GroupsConfig(consumer_timeout=10 * SECOND))
    await nursery.start(groups.run)
    mock_clock.jump(9.9)
    await wait_idle(controller)
    assert groups.assignments("g", "c1", 0).share == {"a": (0, 1, 2, 3)}
    for step in (0.1, 9.8):
        mock_clock.jump(step)
        await wait_idle(controller)
        assert "g" in controller.state.groups
    mock_clock.jump(0.1)
    await spin_until(lambda: "g" not in controller.state.groups)
    mock_clock.jump(100)
    await wait_idle(controller)
    assert "other" in controller.state.groups, "another server coordinates it"
    with pytest.raises(WrongServerError, match="not the coordinator") as caught:
        groups.assignments("other", "c1", 0)
    assert caught.value.server == controller.state.groups["other"].coordinator


async def test_member_timeouts_start_when_a_server_becomes_coordinator(controller, groups, mock_clock):
    await controller.propose(JoinGroupOperation("g", "c1", ("a",), "node2"))
    mock_clock.jump(100)
    group = await controller.propose(ChangeCoordinatorOperation("g", "node1", 0))
    mock_clock.jump(9.9)
    await wait_idle(controller)
    groups.assignments("g", "c1", group.epoch)
    await controller.propose(ChangeCoordinatorOperation("g", "node2", group.epoch))
    mock_clock.jump(100)
    await wait_idle(controller)
    assert "g" in controller.state.groups


async def test_reported_coordinator_is_replaced_once(controller, groups, monkeypatch):
    monkeypatch.setattr(CoordinatorElection, "_brokers", ("node1", "node2", "node3"))
    for name in ("c1", "c2", "c3"):
        await groups.join("g", name, ["a"])
    await controller.propose(JoinGroupOperation("h", "c", ("a",), "node2"))
    group = controller.state.groups["g"]
    await groups.election.report("g", "c1", "node1", group.epoch)
    assert controller.state.groups["g"] is group
    await groups.election.report("g", "c2", "node1", group.epoch)
    moved = controller.state.groups["g"]
    assert (moved.coordinator, moved.members) == ("node3", group.members)
    assert moved.epoch > group.epoch
    with pytest.raises(MetadataError, match="is 'node3', not 'node1'"):
        await groups.election.report("g", "c3", "node1", group.epoch)
    await groups.election.report("g", "c3", "node3", moved.epoch)
    assert controller.state.groups["g"] is moved


async def test_other_operations_run_between_single_joins(controller, groups, monkeypatch):
    monkeypatch.setattr("liftbridge.broker.groups.member_changes.FULL_BATCH_SIZE", 1)
    seen = applied(controller)
    async with trio.open_nursery() as nursery:
        for number in range(200):
            nursery.start_soon(groups.join, "g", f"c{number}", ["a"])
        await spin_until(lambda: seen)
        await controller.propose(create("b", 2))
    (place,) = (place for place, operation in enumerate(seen) if isinstance(operation, CreateStreamOperation))
    assert place <= 3
    assert len(seen) == 201


async def test_waiting_joins_are_limited(controller, groups, monkeypatch):
    monkeypatch.setattr("liftbridge.broker.groups.member_changes.MAX_WAITING", 5)
    codes = []

    async def join(name):
        try:
            await groups.join("g", name, ["a"])
        except MetadataError as error:
            codes.append(error.code)

    async with trio.open_nursery() as nursery:
        async with controller._turns.turn():
            for number in range(10):
                nursery.start_soon(join, f"c{number}")
            await trio.testing.wait_all_tasks_blocked()
            assert codes == [Reason.RESOURCE_EXHAUSTED] * 4
            with pytest.raises(MetadataError) as caught:
                await groups.join("", "c", ["a"])
            assert caught.value.code is Reason.INVALID_ARGUMENT, "who is refused does not wait"
    assert len(controller.state.groups["g"].members) == 6


async def test_repeated_joins_and_leaves_take_no_more_disk_space(controller, groups, data):
    def size():
        return sum(path.stat().st_size for path in (data.path / "metadata").iterdir())

    sizes = []
    for _ in range(4):
        for number in range(50):
            await groups.join("g", f"c{number % 3}", ["a"])
            await groups.leave("g", f"c{number % 3}")
        sizes.append(size())
    assert max(sizes) < 2 * min(sizes)


async def join_together(groups, joins):
    """Return the reasons for which joins of consumers to streams are refused."""
    reasons = []

    async def join(name, stream):
        try:
            assert name in (await groups.join("g", name, [stream])).members
        except MetadataError as error:
            reasons.append(error.reason)

    async with trio.open_nursery() as tasks:
        for name, stream in joins:
            tasks.start_soon(join, name, stream)
    return sorted(reasons)


async def test_changes_are_committed_together_and_invalid_ones_fail_alone(controller, groups, mock_clock):
    await wait_idle(controller)
    seen = applied(controller)
    joins = [*((f"c{number}", "a") for number in range(50)), ("c0", "a"), ("lost", "missing")]
    assert await join_together(groups, joins) == [Reason.ALREADY_MEMBER, Reason.STREAM_NOT_FOUND]
    mock_clock.jump(10)
    await spin_until(lambda: "g" not in controller.state.groups)
    assert [len(member_changes(operation)) for operation in seen] == [50, 50]


async def test_only_the_joins_beyond_the_limit_are_refused(controller, groups, mock_clock):
    joins = [(f"c{number}", "a") for number in range(MAX_MEMBERS + 3)]
    assert await join_together(groups, joins) == [Reason.RESOURCE_EXHAUSTED] * 3


async def test_work_timeout_extends_only_the_membership_of_owners(controller, groups, mock_clock):
    async def members_after(*steps):
        for seconds in steps:
            await wait_idle(controller)
            mock_clock.jump(seconds)
        await wait_idle(controller)
        return list(controller.state.groups["g"].members)

    for name in "owner", "waiting":
        await groups.join("g", name, ["a"], handover_timeout_ms=0xFFFFFFFF, work_timeout_ms=60_000)
    assert await members_after(10, 59) == ["owner"]
    groups.assignments("g", "owner", 0)
    assert await members_after(10, 59) == ["owner"]
    mock_clock.jump(1)
    await spin_until(lambda: "g" not in controller.state.groups)
    with pytest.raises(MetadataError, match=r"was silent for 70\.0 s"):
        groups.assignments("g", "owner", 0)
