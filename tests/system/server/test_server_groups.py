"""Consumer groups on a real server: membership, assignments, timeouts, fencing and restarts."""

import itertools

import grpc
import pytest
from calls import TIMEOUT, create, drain, fresh, publish_many, refused, subscribe, take, until
from harness import Server

from liftbridge.proto import api_pb2

pytestmark = pytest.mark.quick

INVALID = grpc.StatusCode.INVALID_ARGUMENT
NOT_FOUND = grpc.StatusCode.NOT_FOUND
REFUSED = grpc.StatusCode.FAILED_PRECONDITION
SECOND = 10**9


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    config = {"groups.consumer.timeout": "1h", "groups.coordinator.timeout": "20s"}
    with Server(tmp_path_factory.mktemp("groups"), config) as running:
        yield running
        assert "Traceback" not in running.log


@pytest.fixture(scope="module")
def api(server):
    return server.api()


def join(api, group, consumer, *streams):
    request = api_pb2.JoinConsumerGroupRequest(groupId=group, consumerId=consumer, streams=streams)
    return api.JoinConsumerGroup(request, timeout=TIMEOUT)


def leave(api, group, consumer):
    request = api_pb2.LeaveConsumerGroupRequest(groupId=group, consumerId=consumer)
    api.LeaveConsumerGroup(request, timeout=TIMEOUT)


def report(api, group, consumer, coordinator, epoch):
    request = api_pb2.ReportConsumerGroupCoordinatorRequest(
        groupId=group, consumerId=consumer, coordinator=coordinator, epoch=epoch
    )
    api.ReportConsumerGroupCoordinator(request, timeout=TIMEOUT)


def described(api, group):
    request = api_pb2.FetchMetadataRequest(groups=[group])
    return api.FetchMetadata(request, timeout=TIMEOUT).groupMetadata[0]


def epoch_of(api, group):
    return described(api, group).epoch


def exists(api, group):
    return described(api, group).error == api_pb2.ConsumerGroupMetadata.OK


def assigned(api, group, consumer, epoch=None):
    """The assignments of a consumer, by default for the current epoch of the group."""
    request = api_pb2.FetchConsumerGroupAssignmentsRequest(
        groupId=group, consumerId=consumer, epoch=epoch_of(api, group) if epoch is None else epoch
    )
    response = api.FetchConsumerGroupAssignments(request, timeout=TIMEOUT)
    assert response.epoch == request.epoch
    return {entry.stream: list(entry.partitions) for entry in response.assignments}


def consumer(group, consumer_id, epoch):
    return api_pb2.Consumer(groupId=group, consumerId=consumer_id, groupEpoch=epoch)


# -- membership ----------------------------------------------------------------------------------------------


def test_first_member_creates_the_group(server, api):
    stream, group = create(api, partitions=4), fresh("g")
    assert not exists(api, group)
    response = join(api, group, "c1", stream)
    assert (response.coordinator, response.epoch) == (server.server_id, 0)
    assert (response.consumerTimeout, response.coordinatorTimeout) == (3600 * SECOND, 20 * SECOND)
    known = described(api, group)
    assert (known.groupId, known.coordinator, known.epoch) == (group, server.server_id, 0)
    assert known.error == api_pb2.ConsumerGroupMetadata.OK
    assert assigned(api, group, "c1", 0) == {stream: [0, 1, 2, 3]}


def test_remaining_member_gets_all_partitions(api):
    stream, group = create(api, partitions=4), fresh("g")
    epochs = [join(api, group, "c1", stream).epoch, join(api, group, "c2", stream).epoch]
    assert assigned(api, group, "c1") == {stream: [0, 1]}, "who was there keeps what it can"
    assert assigned(api, group, "c2") == {stream: [2, 3]}
    leave(api, group, "c1")
    epochs.append(epoch_of(api, group))
    assert epochs == sorted(set(epochs))
    assert assigned(api, group, "c2") == {stream: [0, 1, 2, 3]}
    leave(api, group, "c2")
    assert not exists(api, group)


def test_members_of_one_group_can_have_different_streams(api):
    """The example comes from the documentation of the original server."""
    foo, bar, group = create(api, partitions=2), create(api, partitions=2), fresh("g")
    join(api, group, "c1", foo, bar, foo)
    join(api, group, "c2", foo)
    assert assigned(api, group, "c1") == {bar: [0, 1]}
    assert assigned(api, group, "c2") == {foo: [0, 1]}


def test_members_beyond_the_number_of_partitions_get_none(api):
    stream, group = create(api), fresh("g")
    join(api, group, "c1", stream)
    epoch = join(api, group, "c2", stream).epoch
    assert assigned(api, group, "c1", epoch) == {stream: [0]}
    assert assigned(api, group, "c2", epoch) == {}


def test_deleted_and_recreated_stream_is_reassigned(api):
    stays, goes, group = create(api, partitions=2), create(api, partitions=2), fresh("g")
    before = join(api, group, "c1", stays, goes).epoch
    api.DeleteStream(api_pb2.DeleteStreamRequest(name=goes), timeout=TIMEOUT)
    assert epoch_of(api, group) > before
    assert assigned(api, group, "c1") == {stays: [0, 1]}
    before = epoch_of(api, group)
    create(api, goes, partitions=3)
    assert epoch_of(api, group) > before
    assert assigned(api, group, "c1") == {stays: [0, 1], goes: [0, 1, 2]}


def test_groups_are_independent(api):
    stream, one, other = create(api, partitions=2), fresh("g"), fresh("g")
    join(api, one, "c", stream)
    join(api, other, "c", stream)
    assert assigned(api, one, "c", 0) == assigned(api, other, "c", 0) == {stream: [0, 1]}
    request = api_pb2.FetchMetadataRequest(groups=[other, "nope", one, other], streams=[stream])
    entries = api.FetchMetadata(request, timeout=TIMEOUT).groupMetadata
    assert [(entry.groupId, entry.error) for entry in entries] == [
        (other, 0),
        ("nope", 1),
        (one, 0),
    ]


# -- what is refused -----------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def known(api):
    """A group "known" with the members c1 and c2, and its stream."""
    stream = create(api, partitions=2)
    join(api, "known", "c1", stream)
    join(api, "known", "c2", stream)
    return stream


@pytest.mark.parametrize(
    "group, consumer_id, streams, code, text",
    [
        ("", "c", ["known"], INVALID, "groupId"),
        ("g", "", ["known"], INVALID, "consumerId"),
        ("g", "c", [], INVALID, "streams"),
        ("g" * 257, "c", ["known"], INVALID, "256 bytes"),
        ("g", "\u00e4" * 129, ["known"], INVALID, "256 bytes"),
        ("g", "c", [f"s{number}" for number in range(501)], INVALID, "501 streams"),
        ("known", "c1", ["never"], REFUSED, "already"),
        ("known", "c3", ["never"], REFUSED, "no stream 'never'"),
        ("new", "c", ["never"], REFUSED, "no stream 'never'"),
        ("new", "c", [""], REFUSED, "no stream ''"),
    ],
)
def test_invalid_join_is_refused(api, known, group, consumer_id, streams, code, text):
    with refused(code, text):
        join(api, group, consumer_id, *streams)
    assert not exists(api, "new")
    assert not exists(api, "g")


@pytest.mark.parametrize(
    "group, consumer_id, code",
    [
        ("", "c1", INVALID),
        ("known", "", INVALID),
        ("never", "c1", NOT_FOUND),
        ("known", "c3", REFUSED),
    ],
)
def test_invalid_leave_is_refused(api, known, group, consumer_id, code):
    with refused(code):
        leave(api, group, consumer_id)


@pytest.mark.parametrize(
    "group, consumer_id, change, code",
    [
        ("", "c1", 0, INVALID),
        ("known", "", 0, INVALID),
        ("never", "c1", 0, NOT_FOUND),
        ("known", "c1", -1, REFUSED),
        ("known", "c1", 1, REFUSED),
        ("known", "c3", 0, REFUSED),
    ],
)
def test_invalid_request_for_assignments_is_refused(api, known, group, consumer_id, change, code):
    with refused(code):
        assigned(api, group, consumer_id, epoch_of(api, "known") + change)


@pytest.mark.parametrize(
    "group, consumer_id, coordinator, change, code",
    [
        ("", "c1", None, 0, INVALID),
        ("known", "", None, 0, INVALID),
        ("known", "c1", "", 0, INVALID),
        ("never", "c1", None, 0, REFUSED),
        ("known", "c1", "another", 0, REFUSED),
        ("known", "c1", None, 1, REFUSED),
        ("known", "c3", None, 0, REFUSED),
    ],
)
def test_invalid_coordinator_report_is_refused(
    server, api, known, group, consumer_id, coordinator, change, code
):
    coordinator = server.server_id if coordinator is None else coordinator
    with refused(code):
        report(api, group, consumer_id, coordinator, epoch_of(api, "known") + change)


def test_outdated_member_gets_the_current_epoch(api, known):
    epoch = epoch_of(api, "known")
    with refused(REFUSED, f"is {epoch}, not 7777"):
        assigned(api, "known", "c1", 7777)


def test_reports_of_a_majority_request_another_coordinator(server, api):
    stream, group = create(api), fresh("g")
    join(api, group, "c1", stream)
    with refused(REFUSED, "no other server"):
        report(api, group, "c1", server.server_id, 0)
    epoch = join(api, group, "c2", stream).epoch
    join(api, group, "c3", stream)
    epoch = join(api, group, "c4", stream).epoch
    for reporter in ("c2", "c2", "c3"):  # c1 has reported before
        if reporter == "c3":
            with refused(REFUSED, "no other server"):
                report(api, group, reporter, server.server_id, epoch)
        else:
            report(api, group, reporter, server.server_id, epoch)
    assert (described(api, group).coordinator, epoch_of(api, group)) == (server.server_id, epoch)


# -- fencing -------------------------------------------------------------------------------------------------


def test_subscription_with_a_newer_epoch_takes_over(api):
    stream, group = create(api), fresh("g")
    first = subscribe(api, stream, consumer=consumer(group, "c2", 2))
    with refused(REFUSED, "epoch 2"):
        subscribe(api, stream, consumer=consumer(group, "c1", 1))
    publish_many(api, stream, [b"1"])
    assert [message.value for message in take(first, 1)] == [b"1"]
    third = subscribe(api, stream, consumer=consumer(group, "c3", 3))
    assert drain(first) == ([], grpc.StatusCode.OK)
    publish_many(api, stream, [b"2"])
    assert [message.value for message in take(third, 1)] == [b"2"]
    with refused(REFUSED, "epoch 3"):
        subscribe(api, stream, consumer=consumer(group, "c2", 2))
    third.cancel()
    # Nobody reads any more, so there is nobody to protect.
    until(lambda: _subscribes(api, stream, consumer(group, "c2", 2)))


def _subscribes(api, stream, who):
    try:
        subscribe(api, stream, consumer=who).cancel()
    except grpc.RpcError:
        return False
    return True


def test_subscription_with_an_equal_epoch_replaces_its_predecessor(api):
    stream, group = create(api, partitions=2), fresh("g")
    other_partition = subscribe(api, stream, partition=1, consumer=consumer(group, "c1", 5))
    other_group = subscribe(api, stream, consumer=consumer(fresh("g"), "c1", 5))
    alone = subscribe(api, stream)
    first = subscribe(api, stream, consumer=consumer(group, "c1", 5))
    second = subscribe(api, stream, consumer=consumer(group, "c1", 5))
    assert drain(first) == ([], grpc.StatusCode.OK)
    # The end of the first does not take the second's place away.
    with refused(REFUSED):
        subscribe(api, stream, consumer=consumer(group, "c1", 4))
    publish_many(api, stream, [b"0"])
    publish_many(api, stream, [b"1"], partition=1)
    assert [take(call, 1)[0].value for call in (second, other_group, alone)] == [b"0"] * 3
    assert take(other_partition, 1)[0].value == b"1"


def test_refused_subscription_does_not_end_the_current_one(api):
    stream, group = create(api), fresh("g")
    first = subscribe(api, stream, consumer=consumer(group, "c1", 1))
    with refused(INVALID):
        subscribe(api, stream, startPosition=9, consumer=consumer(group, "c2", 2))
    publish_many(api, stream, [b"1"])
    assert take(first, 1)[0].value == b"1"


def test_interrupted_output_ends_after_a_complete_message(server):
    api = server.api(**{"grpc.http2.bdp_probe": 0, "grpc.http2.lookahead_bytes": 65536})
    stream, group = create(api), fresh("g")
    publish_many(api, stream, [bytes(50_000)] * 40)
    slow = subscribe(api, stream, startPosition=api_pb2.EARLIEST, consumer=consumer(group, "c1", 1))
    subscribe(api, stream, consumer=consumer(group, "c2", 2))
    messages, status = drain(slow)
    assert status == grpc.StatusCode.OK
    assert [message.offset for message in messages] == list(range(len(messages)))
    assert len(messages) < 40, "it was ended before it had everything"


def test_only_the_assigned_member_can_subscribe(api):
    stream, group = create(api, partitions=2), fresh("g")
    old = join(api, group, "c1", stream).epoch
    new = join(api, group, "c2", stream).epoch
    assert (assigned(api, group, "c1"), assigned(api, group, "c2")) == ({stream: [0]}, {stream: [1]})
    for epoch in (old, new):
        with refused(REFUSED, "not assigned to consumer 'c1'"):
            subscribe(api, stream, partition=1, consumer=consumer(group, "c1", epoch))
        subscribe(api, stream, partition=0, consumer=consumer(group, "c1", epoch))
    subscribe(api, stream, partition=1, consumer=consumer(group, "c2", new))


def test_recreated_group_replaces_old_subscriptions(api):
    stream, group = create(api), fresh("g")
    join(api, group, "c1", stream)
    join(api, group, "c2", stream)
    leave(api, group, "c2")
    late = epoch_of(api, group)
    zombie = subscribe(api, stream, consumer=consumer(group, "c1", late))
    leave(api, group, "c1")
    assert join(api, group, "c3", stream).epoch == 0 < late
    subscribe(api, stream, consumer=consumer(group, "c3", 0))
    assert drain(zombie) == ([], grpc.StatusCode.OK)


# -- what stays ----------------------------------------------------------------------------------------------


def test_groups_survive_a_restart_and_kill_9(tmp_path):
    with Server(tmp_path) as server:
        api = server.api()
        stream = create(api, partitions=4)
        for number in range(3):
            join(api, "g", f"c{number}", stream)
        api.DeleteStream(api_pb2.DeleteStreamRequest(name=create(api)), timeout=TIMEOUT)
        epoch = epoch_of(api, "g")
        before = [assigned(api, "g", f"c{number}") for number in range(3)]
        assert server.stop() == 0

        api = server.start().api()
        assert epoch_of(api, "g") == epoch
        assert [assigned(api, "g", f"c{number}", epoch) for number in range(3)] == before
        epoch = join(api, "g", "c3", stream).epoch
        server.kill()

        api = server.start().api()
        assert epoch_of(api, "g") == epoch
        owned = [assigned(api, "g", f"c{number}", epoch)[stream] for number in range(4)]
        assert sorted(itertools.chain(*owned)) == [0, 1, 2, 3]
        # Nothing is remembered of subscriptions, but a member that comes back late is late all the same.
        with refused(REFUSED, "not assigned"):
            subscribe(api, stream, partition=owned[3][0], consumer=consumer("g", "c0", epoch - 1))
