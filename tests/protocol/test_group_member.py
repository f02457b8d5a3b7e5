"""The rules of a group member, without any I/O."""

import pytest

from liftbridge.proto import api_pb2
from liftbridge.protocol.group_member import Member, decode_assignments, encode_assignments
from liftbridge.protocol.group_partitions import Tenure
from liftbridge.protocol.names import FROM_OLDEST

KEY = ("s", 0)


def answer(member, now, epoch, granted=(), revoked=(), **fields):
    response = api_pb2.FetchConsumerGroupAssignmentsResponse(
        epoch=epoch, assignments=encode_assignments(granted), revoked=encode_assignments(revoked), **fields
    )
    return member.on_assignment(response, now, now)


def owner(**fields):
    member = Member("g", "c", "run", api_pb2.GroupStart(), handover_timeout=60)
    member.on_joined(api_pb2.JoinConsumerGroupResponse(coordinator="s1", epoch=1, consumerTimeout=15 * 10**9))
    (owned,) = answer(member, 0, 1, [KEY], **fields)
    return member, owned


@pytest.mark.parametrize(
    ("now", "epoch", "granted", "revoked", "tenure"),
    [
        (1, 2, [KEY], [], Tenure.GRANTED),
        (1, 2, [], [KEY], Tenure.REVOKED),
        (1, 2, [], [], Tenure.LOST),
        (61, 1, [KEY], [], Tenure.GRANTED),
        (61, 2, [KEY], [], Tenure.LOST),
    ],
)
def test_tenure_follows_the_assignment(now, epoch, granted, revoked, tenure):
    member, owned = owner()
    assert answer(member, now, epoch, granted, revoked) == []
    assert owned.tenure is tenure


def test_revoked_partition_is_reported_only_after_its_release():
    member, owned = owner()
    answer(member, 1, 2, revoked=[KEY])
    waiting = member.next_heartbeat(1)
    assert waiting.waitMs and not waiting.released
    member.release(owned)
    releasing = member.next_heartbeat(1)
    assert (releasing.waitMs, decode_assignments(releasing.released)) == (0, {KEY})


def test_lease_ends_before_the_member_can_expire():
    member, _ = owner()
    assert member.has_lease(9.9) and not member.has_lease(10)
    assert not member.next_heartbeat(5).waitMs


@pytest.mark.parametrize(("starts_stored", "last"), [(True, FROM_OLDEST), (False, None)])
def test_member_never_resolves_a_missing_position_by_its_start(starts_stored, last):
    member, owned = owner(startsStored=starts_stored)
    assert member.open(owned, created=1, cursor=-1) == last


@pytest.mark.parametrize(("created", "cursor", "last"), [(1, 3, 9), (2, 3, 3), (1, 1, 1)])
def test_unstored_progress_is_kept_unless_recreated_or_reset(created, cursor, last):
    member, owned = owner()
    member.open(owned, created=1, cursor=3)
    owned.position.handled = 9
    member.lose_all()
    assert not owned.needs_storing
    member.release(owned)
    (again,) = answer(member, 1, 2, [KEY])
    assert member.open(again, created, cursor) == last


@pytest.mark.parametrize(
    ("coordinator", "epoch", "is_at_once"), [("s2", 2, True), ("s1", 1, False), ("s1", 0, False)]
)
def test_failed_heartbeat_is_repeated_at_once_if_the_group_has_changed(coordinator, epoch, is_at_once):
    member, owned = owner()
    assert (member.on_heartbeat_failed(coordinator, epoch) == 0) == is_at_once
    assert not owned.revoked
