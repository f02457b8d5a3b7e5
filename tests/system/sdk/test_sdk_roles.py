"""For each role, its job works in all four languages, and every other RPC is denied.

The RPCs are those of the service descriptors, so a new one fails until `ROLES_OF_RPCS` has it.
"""

import secrets

import grpc
import pytest
from calls import TIMEOUT
from google.protobuf import message_factory
from granting import granting_server
from sdk_drivers import Drivers
from waiting import until

from liftbridge.broker.authz.roles import NEEDS
from liftbridge.proto import api_pb2, cluster_pb2, queue_pb2
from liftbridge.protocol.grants import ROLES

# The RPCs that each set of roles may call, besides admin, which may call all.
ROLES_OF_RPCS = {
    "publish consume work manage observe": "FetchMetadata FetchPartitionMetadata DescribeStreams "
    "FetchDefinitions",
    "publish manage": "Publish PublishAsync PublishBatches Append PublishToSubject",
    "consume work manage": "FetchKey FetchInventory",
    "consume work manage observe": "ExplainMessage",
    "consume manage": "Subscribe SubscribeBatches Consume SetCursor FetchCursor JoinConsumerGroup "
    "LeaveConsumerGroup FetchConsumerGroupAssignments ReportConsumerGroupCoordinator ResetGroup SkipMessage "
    "DeleteGroup DeleteGroupStream",
    "consume manage observe": "DescribeGroups",
    "work manage": "Work Extend ListDeadJobs RetryDeadJobs RetryJob DropJob PurgeQueue "
    "SetQueuePaused SeekQueue",
    "work manage observe": "ListQueues DescribeQueues",
    "manage observe": "DescribeReaders",
    "manage": "CreateStream EditStream PlanStreamEdit EditQueue AddPartitions PauseStream SetStreamReadonly "
    "PurgeStream DeleteMessages DeleteStream ExportStream",
    "observe": "Status",
    "": "DrainBroker RemoveBroker FinishUpgrade HoldUpgrade Rebalance ElectLeaders ReassignPartitions "
    "CreateMirror PlanRestore BeginRestore RestoreMessages RestoreState CheckAccess ListAccess ChangeGrants "
    "PromoteMirror CreateToken RevokeTokens ExportAccess RestoreAccess",
}
METHODS = {
    method.name: method
    for module in (api_pb2, cluster_pb2, queue_pb2)
    for service in module.DESCRIPTOR.services_by_name.values()
    for method in service.methods
}
JOBS = {
    "publish": ["produce"],
    "consume": ["subscribe", "consume"],
    "work": ["work"],
    "manage": ["produce", "consume"],
    "observe": [],  # The libraries have no calls of their own for it; test_server_roles.py has the commands.
    "admin": ["work"],
}


@pytest.fixture(name="granting", scope="module")
def _granting(tmp_path_factory):
    with granting_server(tmp_path_factory.mktemp("roles")) as running:
        yield running


def grant_of(role, stream, group, subject=""):
    if role == "admin":
        return (role,)
    return role, stream, "" if role == "publish" else group, subject if role in ("publish", "manage") else ""


def fill(request, stream, group):
    """Give a request these names. The streams do not exist, so a call that is allowed changes nothing."""
    fields = request.DESCRIPTOR.fields_by_name
    values = {"stream": stream, "name": stream, "subject": stream, "replicationFactor": -9, "value": b"v"}
    values |= dict.fromkeys(("group", "groupId", "cursorId"), group)
    values["ackPolicy"] = api_pb2.NONE if "subject" in fields else api_pb2.LEADER  # no stream would ack
    for name in values.keys() & set(fields):
        setattr(request, name, values[name])
    for name, value in {"streams": stream, "groups": group}.items():
        if name in fields:
            getattr(request, name).append(value)
    for name in {"open", "consumer"}.intersection(fields):
        fill(getattr(request, name), stream, group)
    if "messages" in fields and request.DESCRIPTOR.name == "PublishBatchRequest":
        request.messages.add(value=b"v")
    return request


def is_denied(channel, token, method, stream, group):
    request = fill(message_factory.GetMessageClass(method.input_type)(), stream, group)
    # On the wire, every kind of call is a stream of requests and a stream of responses.
    call = channel.stream_stream(f"/{method.containing_service.full_name}/{method.name}")
    login = [("authorization", f"Bearer {token}")]
    try:
        responses = list(call(iter([request.SerializeToString()]), timeout=TIMEOUT, metadata=login))
    except grpc.RpcError as error:
        assert error.code() not in (grpc.StatusCode.UNAUTHENTICATED, grpc.StatusCode.UNKNOWN), error
        return error.code() is grpc.StatusCode.PERMISSION_DENIED
    return method.client_streaming and any(b"is not authorized to call" in each for each in responses)


def allowed_rpcs(granting, client, stream, group):
    channel = granting.server.api(granting.files.anybody()).channel
    token = granting.token_file(client).read_text()
    return {name for name, method in METHODS.items() if not is_denied(channel, token, method, stream, group)}


def test_every_rpc_has_one_row():
    assert sorted(" ".join(ROLES_OF_RPCS.values()).split()) == sorted(METHODS) == sorted(NEEDS)
    assert JOBS.keys() == ROLES.keys()


@pytest.mark.parametrize("role", ROLES)
def test_role_allows_its_rpcs_and_no_other(granting, role):
    client = granting.client(grant_of(role, "*" if role == "observe" else "own", "own", "own"))
    rows = [rpcs for roles, rpcs in ROLES_OF_RPCS.items() if role == "admin" or role in roles.split()]
    assert allowed_rpcs(granting, client, "own", "own") == set(" ".join(rows).split())


@pytest.mark.parametrize("role", [role for role in ROLES if role != "admin"])
def test_role_allows_nothing_on_other_streams_and_groups(granting, role):
    client = granting.client(grant_of(role, "own", "own", "own"))
    assert allowed_rpcs(granting, client, "other", "other") == {"FetchMetadata", "FetchDefinitions"}


def do_with_driver(drivers, job, stream):
    more = {"subscribe": {"partition": 0, "start": 1}, "consume": {"id": "one"}, "work": {"reject": "bad"}}
    driver = drivers.start(job, stream=stream, group=stream, **more.get(job, {}))
    if job == "produce":
        driver.send()
        driver.wait_answered()
    else:
        driver.wait(lambda: any("bad" in line for line in driver.lines.copy()))
    driver.close()


@pytest.mark.parametrize(("role", "job"), [(role, job) for role, jobs in JOBS.items() for job in jobs])
def test_role_is_enough_for_its_job(granting, tmp_path, language, role, job):
    admin, stream = granting.admin, f"s-{secrets.token_hex(4)}"
    admin.create_stream(stream)
    for value in (b"good", b"bad"):
        admin.publish(stream, value, key=b"k")
    client = granting.client(grant_of(role, stream, stream))
    login = {"ca": granting.ca, "tokenfile": granting.token_file(client)}
    with Drivers(language, tmp_path, servers=granting.server.address, **login) as drivers:
        do_with_driver(drivers, job, stream)
    if job == "produce":
        assert admin.partition(stream, 0).newest_offset == 2
    elif job == "consume":
        assert admin.fetch_cursor(f"__group:{stream}", stream, 0) == 1
    elif job == "work":
        until(lambda: [each.offset for each in admin.cluster.dead_jobs(stream, stream)] == [1])
    # A library might hide a denied call behind a slower way to do the same.
    assert not [line for line in granting.server.lines if f"denied: client {client!r}" in line]
