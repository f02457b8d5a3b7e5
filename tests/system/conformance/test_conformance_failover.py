"""What a cluster does when servers die: a test for each row.

A cluster needs seconds to notice a death, so most rows are checked on the record of one outage.
"""

import contextlib
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import grpc
import pytest
from calls import refused
from conformance_calls import (
    EXPIRED,
    NOTHING_SECONDS,
    Api,
    api_pb2,
    create,
    delete,
    delivers_nothing,
    fill,
    follow,
    group_metadata,
    history,
    join,
    metadata,
    partition_metadata,
    partitions,
    publish,
    report,
    unacked,
    values,
)
from erasure_support import files_with
from operating import Operator
from servers import SLOW_FAILOVER, Servers, until

MEMBERS = ["s0", "s1", "s2"]


class Snapshot(NamedTuple):
    """What a server reports: the ids of the brokers, and the first partition of each stream."""

    brokers: list[str]
    partitions: dict[str, Any]


@dataclass
class Outage:
    """The record of the death and the return of the controller, which also leads a stream and coordinates a
    group. `led` names that stream, and `followed` and `strict` name two that it follows. `strict` requires
    three in-sync replicas."""

    victim: str
    led: str
    followed: str
    strict: str
    before: Snapshot = field(init=False)
    during: Snapshot = field(init=False)
    after: Snapshot = field(init=False)
    groups: tuple[Any, Any] = field(init=False)  # before and during the outage
    created: list[str] = field(init=False)  # through each of the others
    read_from_successor: list[bytes] = field(init=False)
    late_ack: Any = field(init=False)  # of a publish to `followed` just after the death
    isr_at_late_ack: list[str] = field(init=False)
    leader_ack: Any = field(init=False)  # of a publish to `strict` during the outage
    strict_is_silent: bool = field(init=False)
    strict_ack: Any = field(init=False)
    strict_values: list[bytes] = field(init=False)

    @property
    def others(self):
        return [member for member in MEMBERS if member != self.victim]


def settled(api, count):
    """Wait until a server reports so many brokers, all of them in sync."""

    def snapshot():
        answer = metadata(api)
        found = {stream.name: stream.partitions[0] for stream in answer.streamMetadata}
        if len(answer.brokers) == count and all(len(each.isr) == count for each in found.values()):
            return Snapshot(sorted(broker.id for broker in answer.brokers), found)
        return None

    return until(snapshot)


def create_led_by(three, leaders, **fields):
    """Create a replicated stream with one of these leaders. The servers take turns at leading."""
    names = (create(Api(three[0]), replicationFactor=3, **fields) for _ in range(6))
    return next(name for name in names if three.leader_of(name) in leaders)


def coordinated_by(api, server, stream):
    """Create a group of two members that this server coordinates."""
    groups = (f"g{number}" for number in range(3))
    group = next(each for each in groups if join(api, each, "one", stream).coordinator == server.server_id)
    join(api, group, "two", stream)
    return group_metadata(api, group)


@pytest.fixture(scope="module")
def outage(tmp_path_factory):
    config = {**SLOW_FAILOVER, "groups.consumer.timeout": "1h"}
    with Servers(tmp_path_factory.mktemp("outage"), 3, config) as three:
        victim = three.named(until(lambda: Operator(three[0]).Status().controller))
        others = [server for server in three.all if server is not victim]
        seen = Outage(
            victim.server_id,
            led=create_led_by(three, [victim]),
            followed=create_led_by(three, others),
            strict=create_led_by(three, others, minIsr=api_pb2.NullableInt32(value=3)),
        )
        api = Api(others[0])
        followed, strict = (Api(three.leader_of(name)) for name in (seen.followed, seen.strict))
        group = coordinated_by(api, victim, seen.led)
        fill(Api(victim), seen.led, 20, ackPolicy=api_pb2.ALL)
        publish(strict, seen.strict, b"0", ackPolicy=api_pb2.ALL)
        seen.before = settled(api, 3)

        victim.kill()
        seen.late_ack = publish(followed, seen.followed, b"x", ackPolicy=api_pb2.ALL)
        seen.isr_at_late_ack = sorted(partition_metadata(followed, seen.followed).isr)
        for consumer in ("one", "two"):
            # The servers may have found out by themselves, and then the report is of an epoch that is over.
            with contextlib.suppress(grpc.RpcError):
                report(api, group.groupId, consumer, seen.victim, group.epoch)
        until(lambda: group_metadata(api, group.groupId).coordinator in seen.others)
        seen.groups = group, group_metadata(api, group.groupId)
        seen.read_from_successor = values(follow(Api(three.leader_of(seen.led)), seen.led, 20))
        seen.during = settled(api, 2)

        waiting = unacked(strict, seen.strict, b"1", 1)
        waiting_for_leader = unacked(strict, seen.strict, b"2", 2, api_pb2.LEADER)
        behind_the_first = {"startPosition": api_pb2.OFFSET, "startOffset": 1}
        seen.strict_is_silent = delivers_nothing(strict, seen.strict, behind_the_first)
        seen.created = [create(Api(server)) for server in others]
        for name in seen.created:
            delete(api, name)

        victim.start()
        seen.strict_ack = waiting.result().ack
        seen.leader_ack = waiting_for_leader.result().ack
        seen.strict_values = values(follow(strict, seen.strict, 3))
        seen.after = settled(api, 3)
    return seen


def test_broker_list_cache(outage):
    assert outage.during.brokers == outage.others
    assert outage.before.brokers == outage.after.brokers == MEMBERS


def test_metadata_leader_fail_over(outage):
    assert len(outage.created) == 2


def test_partition_leader_fail_over(outage):
    assert outage.before.partitions[outage.led].leader == outage.victim
    assert outage.during.partitions[outage.led].leader in outage.others
    assert outage.read_from_successor == [b"%d" % number for number in range(20)]


def test_coordinator_fail_over(outage):
    before, during = outage.groups

    assert before.coordinator == outage.victim
    assert during.coordinator in outage.others
    assert during.epoch > before.epoch


def test_isr_shrink_and_growth(outage):
    snapshots = outage.before, outage.during, outage.after

    found = [sorted(each.partitions[outage.followed].isr) for each in snapshots]

    assert found == [MEMBERS, outage.others, MEMBERS]


def test_ack_policies_of_several_servers(outage):
    """The ack comes only when the dead follower has left the ISR."""
    assert (outage.late_ack.offset, outage.isr_at_late_ack) == (0, outage.others)


def test_minimum_isr_of_several_servers(outage):
    assert outage.leader_ack.offset == 2
    assert outage.strict_is_silent
    assert outage.strict_ack.offset == 1
    assert outage.strict_values == [b"0", b"1", b"2"]


@pytest.fixture
def three(tmp_path):
    with Servers(tmp_path, 3, SLOW_FAILOVER) as servers:
        yield servers


def leader_and_followers(three, stream):
    leader = three.leader_of(stream)
    return leader, [server for server in three.all if server is not leader]


def in_sync(api, stream, count):
    """Whether so many replicas are in sync, as a server says."""
    (partition,) = partitions(api, stream)
    return len(partition.isr) == count


def test_log_truncation_by_leader_epoch(three):
    name = create(Api(three[0]), replicationFactor=3, minIsr=api_pb2.NullableInt32(value=2))
    leader, followers = leader_and_followers(three, name)
    publish(Api(leader), name, b"0", ackPolicy=api_pb2.ALL)
    for follower in followers:
        follower.kill()
    for number in range(5):
        publish(Api(leader), name, b"alone %d" % number, ackPolicy=api_pb2.NONE)
    until(lambda: files_with(leader, b"alone 4"))
    # Without a majority, the followers stay in the ISR, and so there is no ack.
    with refused(EXPIRED):
        publish(Api(leader), name, b"alone", ackPolicy=api_pb2.ALL, timeout=NOTHING_SECONDS)
    leader.kill()
    for follower in followers:
        follower.spawn()
    for follower in followers:
        follower.wait_up()
    successor = three.leader_of(name)
    for number in range(3):
        until(lambda number=number: publish(Api(successor), name, b"then %d" % number))
    leader.start()
    until(lambda: in_sync(Api(successor), name, 3))
    ours = values(history(Api(successor), name))
    assert ours[0] == b"0"
    assert not any(value.startswith(b"alone") for value in ours)
    # It answers when it has heard from its leader what is committed.
    found = until(lambda: follow(Api(leader), name, len(ours), readISRReplica=True))
    assert values(found) == ours
