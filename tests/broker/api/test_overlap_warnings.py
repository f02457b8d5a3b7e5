"""Every call that can make two streams with `nats-acks` overlap warns, in its response and in the log."""

from __future__ import annotations

import pytest
from calls import create, fresh
from harness import Server
from mirroring import write_sources
from operating import Operator

from liftbridge.proto import api_pb2

ON = api_pb2.NullableBool(value=True)


@pytest.fixture(scope="module")
def source(tmp_path_factory):
    with Server(tmp_path_factory.mktemp("source")) as running:
        yield running


@pytest.fixture(scope="module")
def target(source, tmp_path_factory):
    directory = tmp_path_factory.mktemp("target")
    config = write_sources(directory / "sources.yaml", eu={"servers": [source.address]})
    with Server(directory / "data", config) as running:
        yield running


def assert_warned(server, response, name, other):
    text = f"streams {name!r} and {other!r} both have nats-acks"
    assert [each for each in response.warnings if text in each]
    server.wait_log(text)


def test_restore_warns(target):
    name, other = fresh(), create(target.api(), natsAcks=ON)
    definition = api_pb2.CreateStreamRequest(
        name=name, subject=other, partitions=1, replicationFactor=1, natsAcks=ON
    )
    response = Operator(target).BeginRestore(definition=definition.SerializeToString())
    assert_warned(target, response, name, other)


def test_promotion_warns(source, target):
    name, other = create(source.api(), natsAcks=ON), create(target.api(), natsAcks=ON)
    Operator(target).CreateMirror(stream=name, source="eu", subject=other)
    assert_warned(target, Operator(target).PromoteMirror(stream=name), name, other)


def test_only_the_added_partition_that_overlaps_warns(target):
    name = create(target.api(), natsAcks=ON)
    other = create(target.api(), subject=f"{name}.2", natsAcks=ON)
    assert not Operator(target).AddPartitions(stream=name, partitions=2).warnings
    assert_warned(target, Operator(target).AddPartitions(stream=name, partitions=3), name, other)


def test_edit_warns_and_turns_on_nats_plain(target):
    name, other = create(target.api(), natsAcks=ON), create(target.api(), natsAcks=ON)
    response = Operator(target).EditStream(stream=name, add_subjects=[other], settings={"nats_plain": True})
    assert response.settings.nats_plain
    assert_warned(target, response, name, other)


@pytest.mark.parametrize(("first", "second"), [("{}.>", "{}.a.b"), ("{}.a.b", "{}.>"), ("{}.*.b", "{}.a.*")])
def test_wildcards_get_one_warning_for_each_kind_of_conflict(target, first, second):
    api, prefix = target.api(), fresh()
    for _ in range(2):
        create(api, subject=first.format(prefix), natsAcks=ON, natsCopies=api_pb2.NullableBool(value=False))
    request = api_pb2.CreateStreamRequest(name=fresh(), subject=second.format(prefix), natsAcks=ON)
    acks, copies = api.CreateStream(request).warnings
    assert "--no-nats-acks" in acks
    assert "--nats-copies" in copies
