"""Creating and editing a stream reports the subjects that NATS refuses, and so does the status."""

import re

import pytest
from calls import TIMEOUT, create, fresh, publish
from operating import Operator
from servers import NO_FAILOVER, Servers, until

from liftbridge.admin.health import problems_of
from liftbridge.client import sync
from liftbridge.proto import api_pb2

NATS = """
no_auth_user: lift
authorization { users = [ { user: lift, password: lift, permissions: {
  publish: ">",
  subscribe: { allow: ">", deny: ["orders.0", "secret.>", "grows.1", "liftbridge-default.partition.>"] }
} } ] }
"""


def notices(server):
    return [notice for broker in Operator(server).Status().brokers for notice in broker.notices]


@pytest.fixture(scope="module", params=[1, 2], ids=["single", "cluster"])
def servers(tmp_path_factory, request):
    """In the cluster, the leader need not be the server that gets the request."""
    servers = Servers(tmp_path_factory.mktemp("refused"), request.param, NO_FAILOVER)
    servers.nats.config = NATS
    with servers:
        yield servers


def problems(server):
    return [problem for each in Operator(server).Status().troubled for problem in each.problems]


def test_refused_zero_subject_is_reported_and_the_partition_works(servers):
    """Permissions that were written for an earlier release lack this subject."""
    for server in servers.all:
        name = f"orders-{server.server_id}"
        request = api_pb2.CreateStreamRequest(name=name, subject="orders", partitions=2)
        (warning,) = server.api().CreateStream(request, timeout=TIMEOUT).warnings
        assert "does not store messages published to 'orders.0'" in warning
        assert f"liftbridge stream edit {name} --no-nats-zero-suffix" in warning
        assert notices(server) == [warning]

        assert publish(server.api(), name, b"x").offset == 0
        status = Operator(server).Status()
        assert not status.troubled
        assert not any(broker.problems for broker in status.brokers)

        with sync.connect(server.address) as client:
            client.cluster.edit_stream(name, nats_zero_suffix=False)
            until(lambda server=server: not notices(server))
            client.delete_stream(name)


def test_create_reports_a_refused_subject(servers):
    for server in servers.all:
        request = api_pb2.CreateStreamRequest(name="secrets", subject="secret.a", partitions=4)
        warnings = server.api().CreateStream(request, timeout=TIMEOUT).warnings
        assert len(warnings) == len(servers.all)  # one from each leader
        for warning in warnings:
            assert re.search(r"'secrets'.*NATS does not deliver 'secret\.a.*let the NATS user", warning)
        assert [each.cause for each in problems(server)] == ["nats_refused"] * 4
        server.api().DeleteStream(api_pb2.DeleteStreamRequest(name="secrets"), timeout=TIMEOUT)


def test_added_partition_reports_a_refused_subject(servers):
    create(servers[0].api(), "grows")
    (warning,) = Operator(servers[0]).AddPartitions(stream="grows", partitions=2).warnings
    assert "in partition 1, because NATS does not deliver 'grows.1'" in warning
    servers[0].api().DeleteStream(api_pb2.DeleteStreamRequest(name="grows"), timeout=TIMEOUT)


@pytest.mark.parametrize(
    ("edit", "undo", "subject", "stores"),
    [
        ({"add_subjects": ["secret.b"]}, {"remove_subjects": ["secret.b"]}, "'secret.b'", True),
        ({"settings": {"nats_plain": True}}, {"reset": ["nats_plain"]}, "-default.partition.", False),
    ],
)
def test_edit_reports_a_refused_subject(servers, edit, undo, subject, stores):
    request = api_pb2.CreateStreamRequest(name=(name := fresh()), subject=name)
    assert not servers[0].api().CreateStream(request, timeout=TIMEOUT).warnings
    for server in servers.all:
        (warning,) = Operator(server).EditStream(stream=name, **edit).warnings
        (problem,) = problems(server)
        assert subject in problem.reason
        assert problem.reason in warning
        assert problem.stores == stores
        with sync.connect(server.address) as client:
            (summary,) = problems_of(client.cluster.status())
        assert ("subjects that NATS refuses" if stores else "does not store messages") in summary
        assert not Operator(server).EditStream(stream=name, **undo).warnings
        assert not problems(server)
