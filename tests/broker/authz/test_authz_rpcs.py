"""The authorization table covers every RPC, and requests are checked against it."""

import inspect
import re
from functools import reduce
from pathlib import Path

import pytest
import trio
from google.protobuf.descriptor import FieldDescriptor
from secured import MODEL, all_rules

import liftbridge.client
from liftbridge.broker.authz import AuditLog, RpcAuthorizer, identity_of
from liftbridge.broker.authz.decisions import Demand
from liftbridge.broker.authz.rpcs import ACTIONS, API_RPCS, CLUSTER_RPCS, RPCS
from liftbridge.net.rpc import CallContext, RpcFailedError, StatusCode
from liftbridge.proto import api_pb2, cluster_pb2, queue_pb2
from liftbridge.protocol.names import CLUSTER_SERVICE

SERVICE = api_pb2.DESCRIPTOR.services_by_name["API"]
QUEUES = queue_pb2.DESCRIPTOR.services_by_name["Queue"]
DOCUMENT = Path(__file__).parents[3] / "docs" / "migrating.md"


def call(method: str, name: str = "joe") -> CallContext:
    """A call of a client with this common name."""
    subject = ((("organizationName", "x"),), (("commonName", name),))
    return CallContext(method, "ipv4:10.0.0.1:1", peer_certificate={"subject": subject})


def authorizer(directory: Path, *rules: str, model: str = MODEL, namespace: str = "") -> RpcAuthorizer:
    (directory / "model.conf").write_text(model)
    (directory / "policy.csv").write_text("\n".join(rules))
    files = directory / "model.conf", directory / "policy.csv"
    return RpcAuthorizer(*files, audit=AuditLog(10, 100), namespace=namespace)


def request_of(method: str, resource: str):
    """A request of a method, about a resource."""
    message = getattr(api_pb2, SERVICE.methods_by_name[method].input_type.name)()
    for check in API_RPCS[method].checks:
        if check.max_items:
            reduce(getattr, check.field.split("."), message).append(resource)
        elif check.field:
            *path, name = check.field.split(".")
            setattr(reduce(getattr, path, message), name, "".join(check.prefixes[:1]) + resource)
    return message


def type_of(message, path: str) -> int:
    """The type of a field, which may be one of an inner message."""
    *outer, name = path.split(".")
    for each in outer:
        message = message.fields_by_name[each].message_type
    return message.fields_by_name[name].type


def test_every_method_has_an_entry():
    services = (SERVICE, cluster_pb2.DESCRIPTOR.services_by_name["Cluster"], QUEUES)
    assert set(RPCS) == {f"/{each.full_name}/{method.name}" for each in services for method in each.methods}


def test_python_client_calls_every_rpc_and_repeats_only_repeatable_ones():
    folder = Path(inspect.getfile(liftbridge.client)).parent
    source = "".join(path.read_text(encoding="utf-8") for path in folder.rglob("*.py"))
    name = r'\(\s*f?"(?:{\w+_SERVICE})?([A-Z]\w+)"'
    repeated = set(re.findall(r"(?:router\.call|self\.call|_call|call_leader|_call_for_\w+)" + name, source))
    once = set(re.findall(r"(?:connection\.call|connection\.unary|\.send)" + name, source))
    # The client chooses among these by what its server supports.
    once |= set(re.findall(r'(?:=|else) "(Subscribe|PublishAsync|\w+Batches)"', source))
    rpcs = {path.rpartition("/")[2]: rpc for path, rpc in RPCS.items()}
    # DescribeQueues has the names too, and Consume joins and leaves groups for the client.
    unused = {"ListQueues", "JoinConsumerGroup", "LeaveConsumerGroup", "ReportConsumerGroupCoordinator"}
    assert repeated | once == set(rpcs) - unused
    assert repeated <= {name for name, rpc in rpcs.items() if rpc.repeatable}


def test_authorization_rows_name_existing_request_fields():
    for name, row in API_RPCS.items():
        request = SERVICE.methods_by_name[name].input_type
        assert row.checks
        for check in row.checks:
            assert bool(check.field) != bool(check.resource)
            assert not check.field or type_of(request, check.field) == FieldDescriptor.TYPE_STRING


def test_every_action_is_documented():
    text = DOCUMENT.read_text(encoding="utf-8")
    first_column = "".join(line.split("|")[1] for line in text.splitlines() if line.startswith("|"))
    for name in API_RPCS:
        assert f"`{name}`" in first_column
    for action in ACTIONS:
        assert f"`{action}`" in text


@pytest.mark.parametrize("method", [name for name in API_RPCS if not API_RPCS[name].per_message])
async def test_method_with_several_actions_requires_all_of_them(tmp_path, method):
    checks = API_RPCS[method].checks
    rules = {f"p, joe, {check.resource or 'r1'}, {check.action}" for check in checks}
    context, request = call(f"/proto.API/{method}"), request_of(method, "r1")
    over = authorizer(tmp_path, *rules).admit(context, request, lambda status: None)
    assert (over is not None) == method.startswith(("Subscribe", "Consume"))
    for missing in rules:
        some = authorizer(tmp_path, *(rule for rule in rules if rule != missing))
        with pytest.raises(RpcFailedError) as error:
            some.admit(context, request, lambda status: None)
        assert error.value.status.status_code is StatusCode.PERMISSION_DENIED
        assert error.value.status.status_message.startswith("The client is not authorized to call ")
        assert some.audit.calls_denied == 1


async def test_subjects_are_checked_whether_or_not_the_policy_has_rules_for_them(tmp_path):
    model = MODEL.replace("r.obj == p.obj", "keyMatch(r.obj, p.obj)")

    def create(subject, *rules):
        guard = authorizer(tmp_path, "p, dev, dev-*, CreateStream", *rules, model=model)
        request = api_pb2.CreateStreamRequest(name="dev-payroll", subject=subject)
        guard.admit(call("/proto.API/CreateStream", "dev"), request, lambda status: None)

    rule = "p, dev, dev.*, RecordSubject"
    create("dev.payroll", rule)
    create("dev.>", rule)
    for subject in ("payroll", ">", "*", "dev-payroll"):
        for rules in ((), (rule,)):
            with pytest.raises(RpcFailedError, match="not authorized to call RecordSubject"):
                create(subject, *rules)


async def test_wildcard_rule_covers_the_subjects_of_partitions_that_no_rule_denies(tmp_path):
    model = MODEL.replace("p = sub, obj, act", "p = sub, obj, act, eft").replace(
        "== allow))", "== allow)) && !some(where (p.eft == deny))"
    )
    rules = "p, joe, a.*, RecordSubject, allow", "p, joe, a.2, RecordSubject, deny"
    guard = authorizer(tmp_path, *rules, model=model)
    guard.require("joe", Demand.of_recording("a", "a.1", is_numbered=True), "unix:")
    for subject, is_numbered in ("a.2", True), ("b.1", True), ("a.1", False):
        with pytest.raises(RpcFailedError, match=f"RecordSubject on resource '{subject}'"):
            guard.require("joe", Demand.of_recording("a", subject, is_numbered=is_numbered), "unix:")


async def test_client_cannot_publish_to_internal_subjects(tmp_path):
    everything = MODEL.replace("r.sub == p.sub && r.obj == p.obj && r.act == p.act", "r.sub == p.sub")
    guard = authorizer(tmp_path, "p, joe, x, x", model=everything, namespace="ns")
    for stream in ("__cursors", "__activity"):
        assert "not authorized" in guard.permit(call("/proto.API/PublishAsync"))(stream.encode())[1]
    for subject, allowed in (("ns.cursors", False), ("ns", False), ("ns2.cursors", True)):
        request = api_pb2.PublishToSubjectRequest(subject=subject)
        try:
            guard.admit(call("/proto.API/PublishToSubject"), request, lambda status: None)
        except RpcFailedError:
            assert not allowed
        else:
            assert allowed


async def test_client_without_a_name_cannot_start_publishing(tmp_path):
    nobody = CallContext("/proto.API/PublishAsync", "ipv4:10.0.0.1:1")
    with pytest.raises(RpcFailedError, match="not authorized to call Publish"):
        authorizer(tmp_path).admit(nobody, None, lambda status: None)


@pytest.mark.parametrize("method", ["SetCursor", "FetchCursor"])
@pytest.mark.parametrize("prefix", ["__group:", "__group-begun:"])
async def test_cursors_of_a_group_need_its_permission(tmp_path, method, prefix):
    def admit(cursor_id):
        guard = authorizer(tmp_path, f"p, joe, s, {method}", "p, joe, own, JoinConsumerGroup")
        request = getattr(api_pb2, f"{method}Request")(stream="s", cursorId=cursor_id)
        guard.admit(call(f"/proto.API/{method}"), request, lambda status: None)

    admit("plain")
    admit(f"{prefix}own")
    for group in ("other", "__group:own", "own,s"):
        with pytest.raises(RpcFailedError, match=f"JoinConsumerGroup on resource '{group}'"):
            admit(prefix + group)


async def test_group_calls_are_audited_and_require_a_client_name(tmp_path, caplog):
    caplog.set_level(10, "liftbridge.audit")
    guard = authorizer(tmp_path, "p, joe, g, JoinConsumerGroup")
    request = api_pb2.JoinConsumerGroupRequest(groupId="g")
    guard.admit(call("/proto.API/JoinConsumerGroup"), request, lambda status: None)
    assert "allowed: client 'joe', action JoinConsumerGroup, resource 'g'" in caplog.text
    nobody = CallContext("/proto.API/JoinConsumerGroup", "ipv4:10.0.0.1:1")
    with pytest.raises(RpcFailedError, match="not authorized to call JoinConsumerGroup"):
        guard.admit(nobody, request, lambda status: None)


async def test_method_missing_in_the_authorization_table_is_denied(tmp_path):
    with pytest.raises(RpcFailedError, match="not authorized to call Whatever"):
        authorizer(tmp_path).admit(call("/proto.API/Whatever"), None, lambda status: None)


@pytest.mark.parametrize("rpc", CLUSTER_RPCS)
async def test_operators_need_the_action_of_the_same_name(tmp_path, rpc):
    context = call(CLUSTER_SERVICE + rpc)
    # Older policies have no rules for these calls.
    method = {
        "PlanRestore": "BeginRestore",
        "RestoreState": "RestoreMessages",
        "SkipMessage": "ResetGroup",
        "PlanStreamEdit": "EditStream",
        "EditQueue": "EditStream",
        "FetchDefinitions": "DescribeStreams",
        "DeleteGroupStream": "DeleteGroup",
        "FetchInventory": "Subscribe",
        **dict.fromkeys(("ChangeGrants", "CreateToken", "RevokeTokens", "RestoreAccess"), "ChangeAccess"),
    }.get(rpc, rpc)
    message = getattr(cluster_pb2, f"{rpc}Request")()
    for field in {"stream", "source"}.intersection(message.DESCRIPTOR.fields_by_name):
        setattr(message, field, "s")
    more = {
        "CreateMirror": ["CreateStream"],
        "PlanRestore": ["RestoreMessages", "Subscribe", "SetStreamReadonly"],
    }
    rules = {rule.rpartition(" ")[2]: rule for rule in all_rules("joe", "s")}
    also = [rules[action] for action in more.get(rpc, ())]
    allowing = authorizer(tmp_path, rules[method], *also)
    assert allowing.admit(context, message, lambda status: None) is None
    others = [rule for action, rule in rules.items() if action != method]
    with pytest.raises(RpcFailedError, match=f"not authorized to call {method} on resource"):
        authorizer(tmp_path, *others).admit(context, message, lambda status: None)


@pytest.mark.parametrize(
    ("rpc", "action"), [("CreateToken", "ChangeAccess"), ("ExportAccess", "ExportAccess")]
)
async def test_only_a_rule_that_names_the_action_gives_access_to_tokens(tmp_path, rpc, action):
    patterns = MODEL.replace("r.act == p.act", "keyMatch(r.act, p.act)")
    denials = MODEL.replace("p = sub, obj, act", "p = sub, obj, act, eft")
    denials = denials.replace("some(where (p.eft == allow))", "!some(where (p.eft == deny))")
    request = getattr(cluster_pb2, f"{rpc}Request")()
    for model, rule in (patterns, "p, joe, *, *"), (denials, "p, joe, s, Subscribe, deny"):
        guard = authorizer(tmp_path, rule, model=model)
        guard.admit(call(CLUSTER_SERVICE + "Status"), cluster_pb2.StatusRequest(), lambda status: None)
        with pytest.raises(RpcFailedError, match=f"not authorized to call {action}"):
            guard.admit(call(CLUSTER_SERVICE + rpc), request, lambda status: None)
    guard = authorizer(tmp_path, f"p, joe, *, {action}", model=patterns)
    guard.admit(call(CLUSTER_SERVICE + rpc), request, lambda status: None)


async def test_service_missing_in_the_authorization_table_is_denied(tmp_path):
    rules = ["p, joe, *, Status"]
    with pytest.raises(RpcFailedError, match="not authorized to call Status"):
        authorizer(tmp_path, *rules).admit(call("/some.Other/Status"), None, lambda status: None)


async def test_health_check_requires_no_rights(tmp_path):
    context = CallContext("/grpc.health.v1.Health/Check", "unix:")
    assert authorizer(tmp_path).admit(context, None, lambda status: None) is None


async def test_client_without_name_is_denied_wildcard_rights(tmp_path):
    everybody = MODEL.replace("r.sub == p.sub && ", "")
    guard = authorizer(tmp_path, "p, , s, DeleteStream", "p, , s, Publish", model=everybody)
    request, named = api_pb2.DeleteStreamRequest(name="s"), call("/proto.API/DeleteStream")
    assert guard.admit(named, request, lambda status: None) is None
    assert guard.permit(named)(b"s") is None
    nobody = CallContext("/proto.API/DeleteStream", "ipv4:10.0.0.1:1")
    with pytest.raises(RpcFailedError, match="not authorized"):
        guard.admit(nobody, request, lambda status: None)
    assert guard.permit(nobody)(b"s")[0] == "UNAUTHENTICATED"


def test_certificate_with_two_common_names_identifies_no_client():
    names = ((("commonName", "joe"),), (("commonName", "admin"),))
    assert identity_of(CallContext("", "", peer_certificate={"subject": names})) == ""
    assert identity_of(CallContext("", "", peer_certificate={"subject": ()})) == ""
    assert identity_of(CallContext("", "")) == ""
    assert identity_of(call("", "joe")) == "joe"


async def test_audit_log_limits_lines_per_client(autojump_clock, caplog):
    audit = AuditLog(10, 30)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(audit.run)
        for _ in range(100):
            audit.denied("flooder", "Publish", "s", "unix:")
        audit.denied("joe", "Publish", "s", "unix:")
        for number in range(2000):
            audit.denied(f"client {number}", "Publish", "s", "unix:")
        written = [record.getMessage() for record in caplog.records]
        assert sum("'flooder'" in line for line in written) == 10
        assert sum("'joe'" in line for line in written) == 1
        assert len(written) == 30
        await trio.sleep(1.5)
        (told,) = [record.getMessage() for record in caplog.records][30:]
        assert told.startswith("denied: 2071 more in a second, not listed: ")
        assert "90 of 'flooder'" in told
        caplog.clear()
        audit.denied("flooder", "Publish", "s", "unix:")
        assert len(caplog.records) == 1
        await trio.sleep(1.5)
        assert len(caplog.records) == 1
        nursery.cancel_scope.cancel()
    assert audit.calls_denied == 2102
