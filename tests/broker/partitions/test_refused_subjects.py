"""No change makes a stream depend on a subject that NATS refuses. The status reports later refusals."""

from functools import partial

import pytest
from harness import Server
from operating import Operator
from servers import NO_FAILOVER, Servers, until

from liftbridge.client import RpcError, StreamExistsError, sync
from liftbridge.protocol.reasons import Reason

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


def test_stream_with_a_refused_subject_is_not_created(servers):
    for server in servers.all:
        with sync.connect(server.address) as client:
            for subjects, options, text in (
                (
                    "secret.a",
                    {"partitions": 4},
                    r"'secret\.a' and 4 more.*let the NATS user",
                ),
                ("secret.a", {"group": "workers"}, r"'secret\.a'"),
                (["open", "secret.b"], {}, r"'secret\.b'"),
                ("grows", {"partitions": 2}, r"'grows\.1'"),
                ("orders", {"partitions": 2}, r"'orders\.0'.*--no-nats-zero-suffix"),
                ("open", {"nats_plain": True}, r"-default\.partition\."),
            ):
                with pytest.raises(RpcError, match=f"'refused' was not created.*{text}") as refused:
                    client.create_stream("refused", subjects, **options)
                assert refused.value.reason == Reason.FAILED_PRECONDITION
            assert "refused" not in client.metadata().streams
        assert not problems(server)
        assert not notices(server)


def test_edit_or_partition_that_needs_a_refused_subject_is_refused(servers):
    with sync.connect(servers[0].address) as client:
        client.create_stream("grows")
        client.create_stream("orders", partitions=2, nats_zero_suffix=False)
        before = client.cluster.streams(["grows"])["grows"].settings
        for change in (
            partial(client.cluster.add_partitions, "grows", 2),
            partial(client.cluster.edit_stream, "grows", add_subjects="secret.b", compact_enabled=True),
            partial(client.cluster.edit_stream, "grows", nats_plain=True),
            partial(client.cluster.edit_stream, "orders", nats_zero_suffix=True),
        ):
            with pytest.raises(RpcError, match="was not changed, because NATS refuses"):
                change()
        stream = client.stream("grows")
        assert (list(stream.subjects), len(stream.partitions)) == (["grows"], 1)
        assert client.cluster.streams(["grows"])["grows"].settings == before
        assert not problems(servers[0])


def permitting(subscribe):
    rights = f'{{ publish: ">", subscribe: {subscribe} }}'
    return (
        f"no_auth_user: u\nauthorization {{ users = [ {{ user: u, password: p, permissions: {rights} }} ] }}"
    )


def test_streams_that_need_no_further_permission_are_created(tmp_path):
    nats = permitting('{ allow: ["liftbridge-default.>", "jobs workers"] }')
    with Server(tmp_path, nats=nats) as server, sync.connect(server.address) as client:
        with pytest.raises(RpcError, match="--no-nats-copies"):
            client.create_stream("direct")
        with pytest.raises(RpcError, match="was not created"):
            client.create_stream("direct", "named", nats_copies=False)
        client.create_stream("direct", partitions=2, nats_copies=False)
        assert not problems(server)
        assert "stores no messages from NATS clients on 'direct'" in " ".join(notices(server))
        assert client.publish("direct", b"x", partition=1).offset == 0
        with pytest.raises(RpcError, match="was not changed, because NATS refuses"):
            client.cluster.edit_stream("direct", nats_copies=True)
        for name in ("first", "second"):
            client.create_stream(name, "jobs", group="workers")


def test_revoked_subjects_are_reported_and_the_streams_still_exist(tmp_path):
    servers = Servers(tmp_path, 1, NO_FAILOVER)
    servers.nats.config = permitting('{ allow: ">" }')
    with servers, sync.connect(servers[0].address) as client:
        client.create_stream("orders", partitions=2)
        servers.nats.reload(permitting('{ deny: "orders.0" }'))
        (notice,) = until(lambda: notices(servers[0]))
        assert "liftbridge stream edit orders --no-nats-zero-suffix" in notice
        assert client.publish("orders", b"x", partition=0).offset == 0
        assert not problems(servers[0])
        with pytest.raises(StreamExistsError):
            client.create_stream("orders", partitions=2)
        client.cluster.edit_stream("orders", nats_zero_suffix=False)
        until(lambda: not notices(servers[0]))
