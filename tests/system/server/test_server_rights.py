"""Clients cannot bypass authorization through subjects, internal streams or groups."""

import grpc
import pytest
from calls import (
    TIMEOUT,
    create,
    fresh,
    partition_metadata,
    publish,
    read_all,
    refused,
    subscribe,
    take,
    until,
)
from harness import Server, run_command
from secured import MODEL, Files

from liftbridge.client import PermissionDeniedError, sync
from liftbridge.proto import api_pb2, cluster_pb2
from liftbridge.proto.api_pb2 import PublishRequest, PublishToSubjectRequest

DENIED = grpc.StatusCode.PERMISSION_DENIED
ADMIN = "p, admin, *, *"
MEMBER_ACTIONS = "FetchMetadata", "FetchPartitionMetadata", "Subscribe", "FetchCursor", "SetCursor", "Join*"
NAMESPACE = "liftbridge-default"
PATTERNS = MODEL.replace(
    "r.obj == p.obj && r.act == p.act", "keyMatch(r.obj, p.obj) && keyMatch(r.act, p.act)"
)


@pytest.fixture(scope="module", name="files")
def _files(tmp_path_factory):
    files = Files(tmp_path_factory.mktemp("rights"))
    files.model.write_text(PATTERNS)
    files.write_policy(
        ADMIN,
        "p, dev, dev-*, CreateStream",
        "p, dev, dev-*, Subscribe",
        "p, dev, dev.*, RecordSubject",
        "p, dev, dev-*, EditStream",
        "p, editor, dev-*, EditStream",
        "p, dev, dev-*, Publish",
        "p, dev, dev.*, PublishToSubject",
        "p, forger, dev-*, Publish",
        "p, forger, dev.*, PublishToSubject",
        "p, billing, s*, SetCursor",
        "p, billing, s*, FetchCursor",
        "p, billing, __cursors, Publish",  # which the original server needs
        "p, reader, s*, Subscribe",
        *(f"p, narrow, *, {action}" for action in ("CreateStream", "EditStream", "AddPartitions", "Fetch*")),
        *(f"p, narrow, {subject}, RecordSubject" for subject in ("p3", "p3.1", "p4")),
        *(f"p, {name}, *, {action}" for name in ("member", "deaf") for action in MEMBER_ACTIONS),
        "p, member, *, FetchConsumerGroupAssignments",
    )
    return files


@pytest.fixture(scope="module", name="server")
def _server(files):
    config = {"cursors.stream.partitions": 1, "activity.stream.enabled": True}
    with Server(files.directory / "server", files.config() | config) as running:
        yield running


@pytest.fixture(scope="module", name="admin")
def _admin(files, server):
    return files.api(server, "admin")


def test_stream_requires_the_right_to_read_its_subject(files, server, admin):
    dev = files.api(server, "dev")
    for subject in ("payroll", ">", "*"):
        with refused(DENIED, f"not authorized to call RecordSubject on resource {subject!r}"):
            create(dev, "dev-payroll", subject)
    with pytest.raises(grpc.RpcError):
        partition_metadata(admin, "dev-payroll")
    create(dev, "dev-own", "dev.own")
    publish(dev, "dev-own", b"1")
    assert [message.value for message in read_all(admin, "dev-own")] == [b"1"]


def test_each_subject_requires_the_right(files, server, admin):
    dev = files.api(server, "dev")
    for subject, more in (("dev.a", ["dev.b", "payroll"]), ("", ["payroll", "dev.b"])):
        with refused(DENIED, "not authorized to call RecordSubject on resource 'payroll'"):
            dev.CreateStream(api_pb2.CreateStreamRequest(name="dev-two", subject=subject, moreSubjects=more))
    create(dev, "dev-two", "dev.a", moreSubjects=["dev.b"])

    def edit(client, **fields):
        with grpc.secure_channel(f"localhost:{server.grpc_port}", files.credentials(client)) as channel:
            request = cluster_pb2.EditStreamRequest(stream="dev-two", **fields).SerializeToString()
            channel.unary_unary("/liftbridge.cluster.Cluster/EditStream")(request, timeout=TIMEOUT)

    with refused(DENIED, "not authorized to call RecordSubject on resource 'payroll'"):
        edit("dev", add_subjects=["dev.c", "payroll"])
    with refused(DENIED, "not authorized to call CreateStream on resource 'dev-two'"):
        edit("editor", add_subjects=["dev.c"])
    edit("editor", remove_subjects=["dev.b"])
    publish(dev, "dev-two", ackInbox="dev.c")
    edit("dev", add_subjects=["dev.c"])
    with refused(DENIED, "is the subject of a stream"):
        publish(dev, "dev-two", ackInbox="dev.c")


def test_subjects_of_partitions_require_the_right(files, server):
    def denied(subject):
        return pytest.raises(PermissionDeniedError, match=f"RecordSubject on resource '{subject}'")

    with sync.connect(server.address, tls=files.context("narrow")) as client:
        with denied("p3.0"):
            client.create_stream("p3", partitions=2)
        with denied("p3.2"):
            client.create_stream("p3", partitions=3, nats_zero_suffix=False)
        client.create_stream("p3", nats_zero_suffix=False)
        with denied("p3.2"):
            client.cluster.add_partitions("p3", 3)
        client.cluster.add_partitions("p3", 2)
        with denied("p3.0"):
            client.cluster.edit_stream("p3", nats_zero_suffix=True)
        with denied("p4.1"):
            client.cluster.edit_stream("p3", add_subjects=["p4"])
        stream = client.stream("p3")
        assert (stream.subjects, len(stream.partitions)) == (("p3",), 2)


def test_member_that_may_join_may_leave(files, server, admin):
    stream, group = create(admin), fresh()
    with sync.connect(server.address, tls=files.context("member")) as client:
        for value in b"first", b"second":
            publish(admin, stream, value)
            with client.consumer(group, streams=[stream], stop="latest") as messages:
                assert [message.value for message in messages] == [value]


def test_member_ends_when_its_heartbeat_is_denied(files, server, admin):
    stream = create(admin)
    with sync.connect(server.address, tls=files.context("deaf")) as client:
        with pytest.raises(PermissionDeniedError, match="FetchConsumerGroupAssignments"):
            with client.consumer(fresh(), streams=[stream]) as messages:
                next(messages)
    pair = files.ca.issue_cert("deaf@example.org", common_name="deaf")
    files.put("deaf.pem", pair.private_key_and_cert_chain_pem.bytes())
    (files.directory / "deaf.pem").chmod(0o600)
    login = f"--tls-ca={files.directory / 'ca.pem'}", f"--tls-cert={files.directory / 'deaf.pem'}"
    done = run_command("subscribe", stream, "--group", fresh(), "--server", server.address, *login)
    assert (done.status, "FetchConsumerGroupAssignments" in done.err) == (6, True), done


def test_cursors_require_only_their_own_right(files, server, admin):
    stream, billing = create(admin), files.api(server, "billing")
    request = api_pb2.SetCursorRequest(stream=stream, cursorId="c", offset=3)
    billing.SetCursor(request, timeout=TIMEOUT)
    fetch = api_pb2.FetchCursorRequest(stream=stream, cursorId="c")
    assert billing.FetchCursor(fetch, timeout=TIMEOUT).offset == 3
    with refused(DENIED):
        publish(billing, "__cursors", b"forged")
    with refused(DENIED):
        files.api(server, "dev").SetCursor(request, timeout=TIMEOUT)


def created(api):
    """The stream that each event so far has created, or "" for other events."""
    events = (api_pb2.ActivityStreamEvent.FromString(each.value) for each in read_all(api, "__activity"))
    return [event.createStreamOp.stream for event in events]


@pytest.mark.parametrize("name", ["__cursors", "__activity"])
def test_clients_cannot_publish_to_internal_streams(server, admin, name):
    marker = create(admin)
    until(lambda: marker in created(admin))  # events are published in the background, in order
    before = partition_metadata(admin, name).newestOffset
    subject = f"{NAMESPACE}.{name.strip('_')}"
    stream = create(admin)
    for call, request in (
        (admin.Publish, PublishRequest(stream=name)),
        (admin.Publish, PublishRequest(stream=name, ackPolicy=api_pb2.NONE)),
        (admin.Publish, PublishRequest(stream=stream, ackInbox=subject)),
        (admin.PublishToSubject, PublishToSubjectRequest(subject=subject)),
        (admin.PublishToSubject, PublishToSubjectRequest(subject=stream, ackInbox=subject)),
    ):
        with refused(DENIED):
            call(request, timeout=TIMEOUT)
    (answer,) = admin.PublishAsync(iter([PublishRequest(stream=name)]), timeout=TIMEOUT)
    assert answer.asyncError.code == api_pb2.PublishAsyncError.PERMISSION_DENIED
    until(lambda: stream in created(admin))
    after = [message.value for message in read_all(admin, name)[before + 1 :]]
    # The creation of the stream is an event.
    assert [api_pb2.ActivityStreamEvent.FromString(value).createStreamOp.stream for value in after] == (
        [stream] if name == "__activity" else []
    )


def test_acks_are_not_stored_in_streams(files, server, admin):
    dev, payroll = files.api(server, "dev"), create(admin, partitions=2)
    create(admin, fresh(), "pay.*")
    create(dev, "dev-acks", "dev.acks")
    forger = files.api(server, "forger")  # the audit log lists only ten denials of a client in a second
    for inbox in (payroll, f"{payroll}.1", "pay.roll"):
        for call, request in (
            (forger.Publish, PublishRequest(stream="dev-acks", ackInbox=inbox, correlationId="forged")),
            (forger.PublishToSubject, PublishToSubjectRequest(subject="dev.acks", ackInbox=inbox)),
        ):
            with refused(DENIED, "is the subject of a stream"):
                call(request, timeout=TIMEOUT)
            server.wait_log(f"denied: client 'forger', action ackInbox, resource {inbox!r}")
    assert read_all(admin, payroll) == read_all(admin, "dev-acks") == []
    assert publish(dev, "dev-acks", ackInbox="inbox.own").offset == 0


def join(api, group, consumer, stream):
    request = api_pb2.JoinConsumerGroupRequest(groupId=group, consumerId=consumer, streams=[stream])
    return api.JoinConsumerGroup(request, timeout=TIMEOUT).epoch


def test_only_a_group_member_can_replace_a_group_subscription(files, server, admin):
    stream = create(admin)
    epoch = join(admin, "team", "member", stream)
    member = api_pb2.Consumer(groupId="team", consumerId="member", groupEpoch=epoch)
    running = subscribe(admin, stream, consumer=member)
    reader = files.api(server, "reader")
    for consumer, later in (("intruder", 1 << 40), ("member", epoch), ("member", 1 << 40)):
        claimed = api_pb2.Consumer(groupId="team", consumerId=consumer, groupEpoch=later)
        with refused(DENIED, "not authorized to call JoinConsumerGroup on resource 'team'"):
            subscribe(reader, stream, consumer=claimed)
        if later > epoch:  # nor does an epoch help that the group does not have
            with refused(grpc.StatusCode.FAILED_PRECONDITION, f"the epoch of group 'team' is {epoch}"):
                subscribe(admin, stream, consumer=claimed)
    subscribe(reader, stream).cancel()
    publish(admin, stream, b"1")
    assert take(running, 1)[0].value == b"1"


def test_group_member_replaces_an_earlier_unassigned_subscription(admin):
    stream = create(admin)
    early = api_pb2.Consumer(groupId="late", consumerId="x", groupEpoch=1 << 40)
    first = subscribe(admin, stream, consumer=early)
    epoch = join(admin, "late", "member", stream)
    member = api_pb2.Consumer(groupId="late", consumerId="member", groupEpoch=epoch)
    running = subscribe(admin, stream, consumer=member)
    assert list(first) == []
    publish(admin, stream, b"1")
    assert take(running, 1)[0].value == b"1"


def test_acks_can_be_recorded_without_authorization(tmp_path):
    with Server(tmp_path, {"cursors.stream.partitions": 1}) as server:
        api = server.api()
        acks, stream = create(api), create(api)
        publish(api, stream, ackInbox=acks)
        until(lambda: partition_metadata(api, acks).newestOffset == 0)
        for request in (
            PublishRequest(stream="__cursors"),
            PublishRequest(stream=stream, ackInbox=f"{NAMESPACE}.cursors"),
        ):
            with refused(DENIED):
                api.Publish(request, timeout=TIMEOUT)
        (answer,) = api.PublishAsync(iter([PublishRequest(stream="__cursors")]), timeout=TIMEOUT)
        assert answer.asyncError.code == api_pb2.PublishAsyncError.PERMISSION_DENIED
        with refused(DENIED):
            request = PublishToSubjectRequest(subject=f"{NAMESPACE}.cursors")
            api.PublishToSubject(request, timeout=TIMEOUT)
        assert read_all(api, "__cursors") == []
