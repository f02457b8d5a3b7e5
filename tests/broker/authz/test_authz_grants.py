"""What grants allow, alone and beside a policy file, and what a denial advises."""

import re
import shlex

import pytest
from secured import MODEL

from liftbridge.broker.authz import AuditLog, RpcAuthorizer
from liftbridge.broker.authz.decisions import Demand
from liftbridge.broker.authz.roles import NEEDS
from liftbridge.broker.authz.rpcs import RPCS
from liftbridge.core.metadata.subject_index import SubjectIndex
from liftbridge.net.rpc import CallContext, StatusCode
from liftbridge.proto import api_pb2 as api
from liftbridge.proto import cluster_pb2 as cluster
from liftbridge.proto import queue_pb2 as queue
from liftbridge.protocol.grants import Grant, checked_grant

PATHS = {path.rpartition("/")[2]: path for path in RPCS}
SUBJECTS = {"payroll": "team.pay.*", "team.a": "team.a", "orders": "shop.orders", "__cursors": "ns.cursors"}


def grant(text):
    """Return the grant for the arguments of `liftbridge grant joe`."""
    names, *options = re.split(r" --(?=group|subject)", text)
    given = dict(shlex.split(option) for option in options)
    return checked_grant("joe", *shlex.split(names), **given)


def guard(*grants, model=None, policy=None):
    authorizer = RpcAuthorizer(model, policy, audit=AuditLog(10, 100), namespace="ns")
    index = SubjectIndex()
    for stream, subject in SUBJECTS.items():
        index.put(stream, [subject], 1)
    authorizer.rules.recorders = lambda subject: sorted(set(index.streams(subject)))
    authorizer.use_grants({"joe": frozenset(map(grant, grants))})
    return authorizer


def call(request, method=""):
    return Demand.of_call(PATHS[method or type(request).__name__.removesuffix("Request")], request)


def read(stream, group=""):
    return call(api.SubscribeRequest(stream=stream, consumer={"groupId": group}))


def work(stream, group):
    return call(queue.WorkRequest(open={"stream": stream, "group": group}))


def create(name, *subjects):
    return call(api.CreateStreamRequest(name=name, subject=subjects[0], moreSubjects=subjects[1:]))


def cursor(stream, name):
    return call(api.SetCursorRequest(stream=stream, cursorId=name))


def to_subject(subject):
    return call(api.PublishToSubjectRequest(subject=subject))


def test_every_rpc_has_a_role():
    assert set(PATHS) <= set(NEEDS)


BILLING = "consume orders.* --group billing"
TEAM = "manage team.*"
# The client's grants, a request, and the grant that it lacks.
CASES = [
    ([], call(cluster.DescribeGroupsRequest()), "observe '*'"),
    ([BILLING], read("orders.eu.1", "billing"), None),
    ([BILLING], read("orders.eu.dead"), None),
    ([BILLING], read("orders"), "consume orders"),
    ([BILLING], read("orders.dead"), "consume orders.dead"),
    ([BILLING], read("orders.eu", "billing2"), "consume orders.eu --group billing2"),
    ([BILLING], read("orders.eu", "orders.eu"), "consume orders.eu --group orders.eu"),
    ([BILLING], read("orders.eu", "a b"), "consume orders.eu --group 'a b'"),
    ([BILLING], work("orders.eu", "billing"), "work orders.eu --group billing"),
    ([BILLING], cursor("orders.eu", "billing"), None),
    ([BILLING], cursor("orders.eu", "__group-begun:billing"), None),
    ([BILLING], cursor("orders.eu", "__group:audit"), "consume orders.eu --group audit"),
    ([BILLING], cursor("orders.eu", "audit"), "consume orders.eu --group audit"),
    ([BILLING], call(cluster.ResetGroupRequest(group="billing")), None),
    ([BILLING], call(cluster.ResetGroupRequest(group="audit")), "consume 'orders.*' --group audit"),
    (
        [BILLING],
        call(cluster.ResetGroupRequest(group="billing", offsets=[{"stream": "payroll"}])),
        "consume payroll --group billing",
    ),
    (
        [BILLING],
        call(api.JoinConsumerGroupRequest(groupId="billing", streams=["orders.eu", "payroll"])),
        "consume payroll --group billing",
    ),
    ([BILLING], Demand.of_publish("orders.eu.dead"), None),
    ([BILLING], Demand.of_publish("orders.eu"), "publish orders.eu"),
    (["consume orders"], Demand.of_publish("orders.dead"), "publish orders.dead"),
    ([BILLING], create("orders.eu.dead", "_exec.dead.1"), None),
    ([BILLING], create("orders.eu.dead", "x"), "manage orders.eu.dead --subject x"),
    (["consume orders --group a-*"], read("orders", "a-1"), None),
    (["consume orders", "work mail --group w"], work("orders", "w"), "work orders --group w"),
    (["consume orders", "consume mail --group g"], read("orders", "g"), "consume orders --group g"),
    (["consume *"], read("__activity"), "consume __activity"),
    (["observe *"], read("__activity"), None),
    (["observe *"], read("orders"), "consume orders"),
    (["observe *"], call(cluster.DescribeGroupsRequest(groups=["any"])), None),
    (["observe orders"], call(cluster.StatusRequest()), "observe '*'"),
    (["observe orders"], call(cluster.ExportStreamRequest(stream="orders")), "consume orders"),
    (["publish orders"], call(queue.DescribeQueuesRequest(stream="orders")), "observe orders"),
    ([TEAM], create("team.b", "team.b", "team.a"), None),
    ([TEAM], create("other", "team.b"), "manage other --subject team.b"),
    ([TEAM], create("other", "other"), "manage other"),
    ([TEAM], create("team.b", "team.b", "unused"), "manage team.b --subject unused"),
    ([TEAM], create("team.b", "shop.orders"), "manage team.b --subject shop.orders"),
    ([TEAM], create("team.b", "team.pay.ann"), "manage team.b --subject team.pay.ann"),
    ([TEAM], create("team.b", "team.>"), "manage team.b --subject 'team.>'"),
    (["manage *"], create("all", ">"), "manage all --subject '>'"),
    ([f"{TEAM} --subject shop.*"], create("team.b", "shop.orders"), None),
    ([f"{TEAM} --subject shop.*"], create("team.b", "shop.>"), "manage team.b --subject 'shop.>'"),
    ([TEAM, "publish x --subject shop.*"], create("team.b", "shop.a"), "manage team.b --subject shop.a"),
    (
        [TEAM],
        call(cluster.EditStreamRequest(stream="team.a", add_subjects=["shop.orders"])),
        "manage team.a --subject shop.orders",
    ),
    (["manage orders"], Demand.of_recording("orders", "shop.orders.1", is_numbered=True), None),
    (
        ["manage team.pay"],
        Demand.of_recording("team.pay", "team.pay.1", is_numbered=True),
        "manage team.pay --subject team.pay.1",
    ),
    (["manage *"], call(cluster.CreateMirrorRequest(stream="copy", source="eu")), "admin"),
    (["manage *"], call(cluster.BeginRestoreRequest()), "admin"),
    (["publish team.*"], to_subject("team.a"), None),
    (["publish team.*"], to_subject("team.pay.ann"), "publish payroll --subject team.pay.ann"),
    (["publish *"], to_subject("service.restart"), "publish '*' --subject service.restart"),
    (["publish orders --subject shop.>"], to_subject("shop.orders"), None),
    (["admin"], read("__cursors"), None),
]


@pytest.mark.parametrize(("grants", "demand", "lacking"), CASES)
async def test_denial_names_a_grant_that_ends_it(grants, demand, lacking):
    denial = guard(*grants).rules.denial("joe", demand)
    if lacking is None:
        assert denial is None
        return
    assert str(denial).startswith("The client is not authorized to call ")
    assert re.findall(r"`liftbridge grant joe (.*?)`", str(denial)) == [lacking]
    assert guard(*grants, lacking).rules.denial("joe", demand) is None


async def test_denial_warns_that_a_subject_belongs_to_another_stream():
    assert "messages of stream 'payroll'" in str(guard(TEAM).rules.denial("joe", create("team.b", "team.>")))


async def test_internal_streams_stay_closed():
    assert guard("manage *", "consume __*", "observe *").rules.denial("joe", read("__cursors"))
    for demand in (Demand.of_publish("__cursors"), to_subject("ns.cursors")):
        assert "only servers" in str(guard("admin").rules.denial("joe", demand))
    assert guard("admin").rules.denial("", read("orders"))
    assert guard("admin").rules.denial("ann", read("orders"))


async def test_policy_file_needs_no_model_and_applies_beside_grants(tmp_path):
    (policy := tmp_path / "policy.csv").write_text("# readers\np, joe, a, Subscribe\np, ann, c, Subscribe\n")
    rules = guard("consume b", policy=policy).rules
    assert [rules.denial("joe", read(name)) is None for name in "abc"] == [True, True, False]
    assert rules.reason("joe", read("a")) == "the policy file (line 2)"
    assert rules.reason("joe", read("b")) == "the grant `joe consume b`"


async def test_rule_that_denies_wins_over_a_grant(tmp_path):
    (model := tmp_path / "model.conf").write_text(
        MODEL.replace("p = sub, obj, act", "p = sub, obj, act, eft").replace(
            "== allow))", "== allow)) && !some(where (p.eft == deny))"
        )
    )
    (policy := tmp_path / "policy.csv").write_text("p, joe, payroll, Subscribe, deny\n")
    rules = guard("consume *", model=model, policy=policy).rules
    assert rules.denial("joe", read("orders")) is None
    assert str(rules.denial("joe", read("payroll"))).endswith("line 1 of the policy file denies it")


async def test_removing_a_grant_ends_only_the_calls_that_need_it():
    authorizer, ended = guard("consume a", "consume b"), []
    certificate = {"subject": ((("commonName", "joe"),),)}
    context = CallContext(PATHS["Subscribe"], "unix:", peer_certificate=certificate)
    for name in "ab":
        authorizer.admit(context, api.SubscribeRequest(stream=name), ended.append)
    authorizer.use_grants({"joe": frozenset([grant("consume a")])})
    (status,) = ended
    assert status.status_code is StatusCode.PERMISSION_DENIED
    assert "`liftbridge grant joe consume b`" in status.status_message


@pytest.mark.parametrize(
    ("fields", "cause"),
    [
        (("", "admin"), "not one client"),
        (("*", "admin"), "not one client"),
        (("joe\u200b", "admin"), "invisible"),
        (("joe", "read", "a"), "no role 'read'"),
        (("joe", "admin", "a"), "takes no stream"),
        (("joe", "consume"), "needs a stream"),
        (("joe", "consume", "orders.>"), "such as 'orders.*'"),
        (("joe", "consume", "*.eu"), "only a final *"),
        (("joe", "consume", "a,b"), "give one name"),
        (("joe", "consume", "__cursors"), "only the role admin"),
        (("joe", "consume", "a", "x" * 2000), "at most 1024"),
        (("joe", "work", "a"), "needs the group"),
        (("joe", "publish", "a", "g"), "takes no group"),
        (("joe", "consume", "a", "", "s"), "takes no subject"),
        (("joe", "publish", "a", "", "a.>.b"), "not a NATS subject"),
    ],
)
def test_grant_that_would_be_misread_is_refused(fields, cause):
    with pytest.raises(ValueError, match=re.escape(cause)):
        checked_grant(*fields)


def test_names_that_look_like_flags_stay_arguments():
    assert str(Grant("joe", "consume", "-a", "-g")) == "--group=-g -- joe consume -a"
