"""`PlanStreamEdit` counts what an edit would remove, on all leaders, and changes nothing."""

from datetime import timedelta

import pytest
from calls import fresh
from servers import NO_FAILOVER, Servers

from liftbridge.client import InvalidArgumentError, NotFoundError, sync


@pytest.fixture(scope="module")
def client(tmp_path_factory):
    config = NO_FAILOVER | {"streams.retention.max.messages": 40}
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("LIFTBRIDGE_ENCRYPTION_KEY", "0123456789abcdef")
        with (
            Servers(tmp_path_factory.mktemp("plans"), 2, config) as servers,
            sync.connect(servers[0].address) as client,
        ):
            yield client


def filled(client, **settings):
    """Create a stream whose two partitions each have 100 messages with 10 keys."""
    client.create_stream(name := fresh(), partitions=2, retention_max_messages=0, **settings)
    with client.publisher(name, ack_policy=sync.AckPolicy.ALL) as publisher:
        publisher.send_batch(sync.Outgoing(b"x", key=b"%d" % (n % 20), partition=n % 2) for n in range(200))
    return name


def counts(plan):
    return [(each.partition, each.removed, each.compacted) for each in plan.partitions]


@pytest.mark.parametrize("stored", [{}, {"encryption": True, "compression": "zstd"}])
def test_each_kind_of_edit_is_counted_and_not_made(client, stored):
    name = filled(client, **stored)
    before = client.cluster.streams([name])[name].settings
    plan = client.cluster.plan_stream_edit
    assert counts(plan(name, {"retention_max_age": timedelta(milliseconds=1)})) == [(0, 100, 0), (1, 100, 0)]
    assert counts(plan(name, {"retention_max_age": timedelta(days=1)})) == []
    assert counts(plan(name, {"retention_max_messages": 80})) == [(0, 40, 0), (1, 40, 0)]
    assert counts(plan(name, {}, reset=["retention_max_messages"])) == [(0, 70, 0), (1, 70, 0)]
    assert counts(plan(name, {"compact_enabled": True})) == [(0, 0, 90), (1, 0, 90)]
    assert counts(plan(name, {"compact_tombstones": True})) == []
    assert client.cluster.streams([name])[name].settings == before


def test_paused_partition_is_reported_as_uncounted_and_stays_paused(client):
    name = filled(client)
    client.pause_stream(name, [1])
    plan = client.cluster.plan_stream_edit(name, {"compact_enabled": True})
    assert (counts(plan), plan.uncounted) == ([(0, 0, 90)], (1,))
    assert client.cluster.plan_stream_edit(name, {"compact_enabled": False}).uncounted == ()
    assert client.stream(name).partitions[1].paused


def test_invalid_edit_has_no_plan(client):
    with pytest.raises(NotFoundError):
        client.cluster.plan_stream_edit("missing", {"compact_enabled": True})
    name = filled(client)
    with pytest.raises(InvalidArgumentError, match="no setting"):
        client.cluster.plan_stream_edit(name, {}, reset=["colour"])
    with pytest.raises(ValueError, match="no setting 'colour'"):
        client.cluster.plan_stream_edit(name, {"colour": 1})
