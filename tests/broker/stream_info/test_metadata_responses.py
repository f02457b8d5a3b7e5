"""`FetchMetadata` responses equal the cluster state, and unchanged streams are not encoded again."""

from __future__ import annotations

import random
import uuid
from types import SimpleNamespace

import pytest
import trio
from rounds import soak

from liftbridge.broker.config import load
from liftbridge.broker.connections.own_addresses import AdvertisedAddresses
from liftbridge.broker.partitions.replica.partition import ReplicaState
from liftbridge.broker.stream_info.metadata_responses import MetadataResponseBuilder, describe_partition
from liftbridge.core.metadata.broker_operations import RegisterBrokerOperation, UnfenceBrokerOperation
from liftbridge.core.metadata.model import StreamSettings
from liftbridge.core.metadata.operations import (
    AddPartitionsOperation,
    CreateStreamOperation,
    DeleteStreamOperation,
    JoinGroupOperation,
    PauseStreamOperation,
    SetStreamReadonlyOperation,
)
from liftbridge.core.metadata.placement import ReplicaPlacement
from liftbridge.core.metadata.state import ClusterState
from liftbridge.proto import api_pb2

HERE = "here"


def nothing() -> SimpleNamespace:
    """The data of a replica without messages."""
    return SimpleNamespace(high_watermark=-1, newest_offset=-1, received=SimpleNamespace(first=0, latest=0))


class World:
    """A state of the cluster, and the replicas that this server has of it."""

    def __init__(self) -> None:
        self.state = ClusterState()
        self.replicas: dict[tuple[str, int], SimpleNamespace] = {}
        for number, name in enumerate((HERE, "there")):
            self.apply(
                RegisterBrokerOperation(name, uuid.UUID(int=number), (f"{name}:9292",), feature_level=2)
            )
            self.apply(UnfenceBrokerOperation(name, self.state.brokers[name].epoch))
        self.answers = MetadataResponseBuilder(
            HERE, AdvertisedAddresses(("localhost", 9292), ()), self.state, self, load(None, {}, {})
        )

    def partition(self, stream: str, number: int) -> SimpleNamespace | None:
        return self.replicas.get((stream, number))

    def of_stream(self, stream: str) -> list[SimpleNamespace]:
        return [replica for (name, _), replica in self.replicas.items() if name == stream]

    def apply(self, operation) -> None:
        self.state.apply(self.state.applied_index + 1, operation)
        for (name, number), replica in list(self.replicas.items()):
            if name not in self.state.streams:
                del self.replicas[name, number]
            else:
                replica.metadata = self.state.partition(name, number)

    def create(self, name: str, partitions: int) -> None:
        places = tuple(ReplicaPlacement((HERE, "there"), HERE) for _ in range(partitions))
        self.apply(CreateStreamOperation(name, name, "", uuid.uuid4(), 17, StreamSettings(), places))

    def hold(self, name: str, number: int) -> SimpleNamespace:
        replica = self.replicas[name, number] = SimpleNamespace(
            metadata=self.state.partition(name, number), replica_log=nothing(), state=ReplicaState.LEADING
        )
        return replica

    def expected(self, streams=(), groups=()) -> api_pb2.FetchMetadataResponse:
        """The answer made of the state alone, message by message."""
        state = self.state
        response = api_pb2.FetchMetadataResponse(forwardsCalls=True, producerNumbers=True)
        for broker in (HERE, "there"):
            load = state.load(broker)
            host = "localhost" if broker == HERE else broker
            response.brokers.add(
                id=broker, host=host, port=9292, partitionCount=load.partitions, leaderCount=load.leaders
            )
        for name in dict.fromkeys(streams or state.streams):
            entry = response.streamMetadata.add(name=name)
            stream = state.streams.get(name)
            if stream is None:
                entry.error = api_pb2.StreamMetadata.UNKNOWN_STREAM
                continue
            entry.subject, entry.creationTimestamp = stream.subject, stream.creation_ns
            entry.ignoresExpectedOffset = True
            for model in stream.partitions:
                replica = self.partition(name, model.id) or SimpleNamespace(
                    metadata=model, replica_log=nothing()
                )
                describe_partition(entry.partitions[model.id], replica)
        for group_id in dict.fromkeys(groups):
            group = state.groups.get(group_id)
            entry = response.groupMetadata.add(groupId=group_id)
            if group is None:
                entry.error = api_pb2.ConsumerGroupMetadata.UNKNOWN_GROUP
            else:
                entry.coordinator, entry.epoch = group.coordinator, group.epoch
        return response

    async def fetch(self, streams=(), groups=()) -> api_pb2.FetchMetadataResponse:
        frames = await self.answers.of_cluster(api_pb2.FetchMetadataRequest(streams=streams, groups=groups))
        assert int.from_bytes(frames.data[1:5], "big") == len(frames.data) - 5
        return api_pb2.FetchMetadataResponse.FromString(frames.data[5:])


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(soak(2, 5)))
async def test_responses_match_the_cluster_state(seed):
    world, chosen = World(), random.Random(seed)
    changes = ("create", "delete", "grow", "pause", "readonly", "hold", "drop", "receive", "receive")
    for step in range(80):
        names = list(world.state.streams)
        change = chosen.choice(changes) if names else "create"
        name = chosen.choice(names) if names else ""
        stream = world.state.streams.get(name)
        if change == "create" and len(names) < 6:
            world.create(
                chosen.choice([each for each in "abcdefg" if each not in names]), chosen.randint(1, 200)
            )
        elif change == "delete":
            world.apply(DeleteStreamOperation(name, stream.stream_id, noted=True))
        elif change == "grow":
            new = (ReplicaPlacement(("there",), "there"),)
            world.apply(AddPartitionsOperation(name, stream.stream_id, len(stream.partitions), new))
        elif change == "pause":
            world.apply(PauseStreamOperation(name, stream.stream_id, (0,), False, step + 1))
        elif change == "readonly":
            world.apply(
                SetStreamReadonlyOperation(name, stream.stream_id, (), chosen.random() < 0.5, step + 1)
            )
        elif change == "hold":
            world.hold(name, chosen.randrange(len(stream.partitions)))
        elif world.replicas:
            where = chosen.choice(list(world.replicas))
            if change == "drop":
                del world.replicas[where]
            else:
                replica = world.replicas[where]
                replica.replica_log.newest_offset += chosen.choice([1, 2**40])
                replica.replica_log.high_watermark = replica.replica_log.newest_offset - chosen.randint(0, 1)
                replica.replica_log.received.first = replica.replica_log.received.first or step
                replica.replica_log.received.latest = step * 10**15
        asked = chosen.choices([*world.state.streams, "nowhere"], k=chosen.randint(0, 3))
        groups = ["nobody"] * chosen.randint(0, 2)
        assert await world.fetch(asked, groups) == world.expected(asked, groups)
        assert await world.fetch() == world.expected()


async def test_responses_contain_groups_and_streams():
    world = World()
    world.create("orders", 2)
    world.apply(JoinGroupOperation("g", "c", ("orders",), HERE))
    for streams in ((), ("orders",)):
        assert await world.fetch(streams, ["g", "h"]) == world.expected(streams, ["g", "h"])


async def test_unchanged_streams_are_not_encoded_again():
    world = World()
    for name in "abc":
        world.create(name, 1000)
        for number in range(1000):
            world.hold(name, number)
    await world.fetch()
    before = world.answers.encoded
    await world.fetch()
    assert world.answers.encoded == before
    world.replicas["b", 7].replica_log.high_watermark = 3
    stream = world.state.streams["c"]
    world.apply(PauseStreamOperation("c", stream.stream_id, (5,), False, 1))
    assert await world.fetch() == world.expected()
    assert world.answers.encoded == before + 2


async def test_concurrent_requests_share_a_response():
    world = World()
    world.create("orders", 2000)
    answers = []

    async def ask() -> None:
        answers.append(await world.answers.of_cluster(api_pb2.FetchMetadataRequest()))

    async with trio.open_nursery() as nursery:
        for _ in range(100):
            nursery.start_soon(ask)
    assert len(answers) == 100
    assert len({id(answer.data) for answer in answers}) <= 2


async def test_response_includes_changes_before_the_request():
    """This includes changes made while another response was being built."""
    world = World()
    world.create("orders", 2000)
    world.hold("orders", 0)
    found = []

    async def ask() -> None:
        found.append(await world.fetch())

    async with trio.open_nursery() as nursery:
        nursery.start_soon(ask)
        await trio.lowlevel.checkpoint()
        world.replicas["orders", 0].replica_log.high_watermark = 9  # the first has passed it
        nursery.start_soon(ask)
    assert found[1].streamMetadata[0].partitions[0].highWatermark == 9


@pytest.mark.parametrize(
    ("dialled", "brokers", "authority", "told"),
    [
        (True, 1, "broker.example:9292", ("broker.example", 9292)),
        (True, 1, "[::1]:9292", ("::1", 9292)),
        (True, 1, "no port", ("10.0.0.1", 9292)),
        (True, 1, "", ("10.0.0.1", 9292)),
        (True, 2, "proxy:443", ("10.0.0.1", 9292)),
        (False, 1, "broker.example:9292", ("10.0.0.1", 9292)),
    ],
)
async def test_clients_of_a_single_server_get_the_address_they_connected_to(
    dialled, brokers, authority, told
):
    state = ClusterState()
    for number, name in enumerate([HERE, "there"][:brokers], 1):
        state.apply(
            number, RegisterBrokerOperation(name, uuid.UUID(int=number), (f"{name}:9292",), feature_level=2)
        )
    answers = MetadataResponseBuilder(
        HERE, AdvertisedAddresses(("10.0.0.1", 9292), (), dialled), state, World(), load(None, {}, {})
    )
    for _ in range(2):
        frames = await answers.of_cluster(api_pb2.FetchMetadataRequest(), authority)
        response = api_pb2.FetchMetadataResponse.FromString(bytes(frames.data)[5:])
        assert [(each.host, each.port) for each in response.brokers if each.id == HERE] == [told]
