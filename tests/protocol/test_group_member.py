"""The rules of a group member, without any I/O."""

import pytest

from liftbridge.proto import api_pb2
from liftbridge.protocol.group_member import Member, Recovery, decode_assignments, encode_assignments
from liftbridge.protocol.group_partitions import Tenure
from liftbridge.protocol.names import FROM_OLDEST

KEY = ("s", 0)


def answer(member, now, epoch, granted=(), revoked=(), **fields):
    response = api_pb2.FetchConsumerGroupAssignmentsResponse(
        epoch=epoch, assignments=encode_assignments(granted), revoked=encode_assignments(revoked), **fields
    )
    return member.on_assignment(response, now, now)


def owner(cooperative=True, **fields):
    member = Member("g", "c", "run", api_pb2.GroupStart(), handover_timeout=60)
    timeouts = {"consumerTimeout": 15 * 10**9, "coordinatorTimeout": 15 * 10**9}
    joined = api_pb2.JoinConsumerGroupResponse(coordinator="s1", epoch=1, cooperative=cooperative, **timeouts)
    member.on_joined(joined, 0)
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


@pytest.mark.parametrize(
    ("cooperative", "starts_stored", "last"),
    [(True, True, FROM_OLDEST), (True, False, None), (False, False, -1)],
)
def test_missing_position_is_resolved_only_with_the_original_server(cooperative, starts_stored, last):
    member, owned = owner(cooperative, startsStored=starts_stored)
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
    ("group", "now", "is_refused", "recovery"),
    [
        (None, 1, True, Recovery.JOIN_AGAIN),
        (None, 1, False, Recovery.RETRY_LATER),
        (None, 10, False, Recovery.JOIN_AGAIN),
        (("s1", 1), 1, True, Recovery.JOIN_AGAIN),
        (("s2", 2), 1, True, Recovery.RETRY_NOW),
        (("s1", 1), 1, False, Recovery.RETRY_LATER),
        (("s1", 1), 16, False, Recovery.REPORT_COORDINATOR),
    ],
)
def test_recovery_after_a_failed_heartbeat(group, now, is_refused, recovery):
    member, owned = owner()
    assert member.on_heartbeat_failed(group, now, is_refused=is_refused) is recovery
    assert owned.lost == (recovery is Recovery.JOIN_AGAIN)


def test_member_that_returns_does_not_start_at_new_messages_again():
    member, _ = owner(startsStored=True)
    member.lose_all()
    assert member.plain_heartbeat().start.position == api_pb2.EARLIEST
