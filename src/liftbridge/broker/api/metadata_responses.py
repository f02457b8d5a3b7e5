"""The responses of `FetchMetadata` and `FetchPartitionMetadata`: brokers, streams, partitions and groups.

Any server answers for the whole cluster from its copy of the metadata. Only a server with a replica knows the
offsets of its log. For other partitions they are -1.

Clients request all metadata when they connect and when a leader has changed, often many at the same time. The
encoded form of each partition is therefore kept, and only changed partitions are encoded again. Concurrent
requests for everything share one response object (`request_coalescing.py`), so that memory does not grow with
the number of clients.

Invariants:
- A response reflects everything that happened before its request.
- The encoded form of a stream is deleted with the stream.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from functools import partial
from urllib.parse import urlsplit

import trio

from liftbridge.broker.connections.own_addresses import Address, OwnAddresses
from liftbridge.broker.partitions.partition import Partition
from liftbridge.broker.partitions.streams import Streams
from liftbridge.broker.request_coalescing import CoalescedCall
from liftbridge.core.metadata.features import NUMBERS_LEVEL
from liftbridge.core.metadata.model import Partition as PartitionModel
from liftbridge.core.metadata.model import Stream
from liftbridge.core.metadata.state import ClusterState
from liftbridge.net.rpc import Frames
from liftbridge.proto import api_pb2
from liftbridge.protocol.grpc_messages import PREFIX_SIZE, message_prefix

# How many partitions are checked before other tasks run. This takes about a millisecond if few have changed.
PARTITIONS_PER_SLICE = 512

# For how many addresses of this server whole responses are shared.
MOST_ADDRESSES = 16

# Field numbers of FetchMetadataResponse, of StreamMetadata, and of the entries of a map.
STREAMS_FIELD = api_pb2.FetchMetadataResponse.STREAMMETADATA_FIELD_NUMBER
PARTITIONS_FIELD = api_pb2.StreamMetadata.PARTITIONS_FIELD_NUMBER
MAP_VALUE_FIELD = 2
_KEY_TAG = b"\x08"

# Names of the client's own machine, where it has forwarded ports.
_LOCALHOST = frozenset({"localhost", "127.0.0.1", "::1"})
ANY_SERVER = "*"
INSIDE = -1
"""The place of clients that use the ordinary addresses."""


class MetadataResponses:
    """Answers `FetchMetadata`. `encoded` counts the encoded partitions, for tests."""

    def __init__(self, server_id: str, own: OwnAddresses, state: ClusterState, streams: Streams) -> None:
        self.encoded = 0
        self._server_id = server_id
        self._own = own
        self._state = state
        self._streams = streams
        self._known: dict[str, _Encoded] = {}
        self._encoding = trio.Lock()
        self._external = ExternalAddresses(own.external)
        self._everything: dict[tuple[Address, int], CoalescedCall[Frames]] = {}  # by what clients are told

    async def of_cluster(self, request: api_pb2.FetchMetadataRequest, authority: str = "") -> Frames:
        """Describe all brokers, the requested streams (all if none is named), and the requested groups.

        `authority` is the address that the client has dialled. Returns the response with its length prefix.
        """
        dialled = parse_authority(authority)
        own, place = self._address_for(dialled), self._external.place_of(dialled)
        if not request.streams:
            if (own, place) not in self._everything:
                if len(self._everything) >= MOST_ADDRESSES:
                    self._everything.clear()
                self._everything[own, place] = CoalescedCall(partial(self._describe_everything, own, place))
            everything = await self._everything[own, place].ask()
            if not request.groups:
                return everything
            parts: list[bytes | memoryview] = [memoryview(everything.data)[PREFIX_SIZE:]]
        else:
            parts = [self._describe_brokers(own, place), *await self._describe_streams(request.streams)]
        return _framed([*parts, self._describe_groups(request.groups)])

    def _address_for(self, dialled: Address | None) -> Address:
        """The address of this server for a client.

        Clients of a single server have reached it where they dialled. In a cluster, that may have been a
        proxy in front of all servers.
        """
        alone = self._own.dialled and len(self._state.brokers) <= 1
        return dialled if alone and dialled is not None else self._own.client

    def servers_at(self, authority: str) -> set[str]:
        """Return the servers, running or not, for which a client is given the address that it has dialled."""
        dialled = parse_authority(authority)
        given = self._addresses(self._address_for(dialled), self._external.place_of(dialled))
        return {server for server, (host, port) in given.items() if (host.lower(), port) == dialled}

    async def _describe_everything(self, own: Address, place: int) -> Frames:
        return _framed(
            [self._describe_brokers(own, place), *await self._describe_streams(list(self._state.streams))]
        )

    def _describe_groups(self, group_ids: Iterable[str]) -> bytes:
        response = api_pb2.FetchMetadataResponse()
        for group_id in group_ids:
            description = response.groupMetadata.add(groupId=group_id)
            group = self._state.groups.get(group_id)
            if group is None:
                description.error = api_pb2.ConsumerGroupMetadata.UNKNOWN_GROUP
            else:
                description.coordinator = group.coordinator
                description.epoch = group.epoch
        return response.SerializeToString()

    def _describe_brokers(self, own: Address, place: int) -> bytes:
        """Describe the active brokers, for a client at `place`. This server is always included, because the
        client has reached it."""
        state = self._state
        response = api_pb2.FetchMetadataResponse(
            producerNumbers=state.feature_level >= NUMBERS_LEVEL, forwardsCalls=True
        )
        for broker, (host, port) in self._addresses(own, place).items():
            if broker != self._server_id and not state.brokers[broker].alive:
                continue
            load = state.load(broker)
            response.brokers.add(
                id=broker,
                host=host,
                port=port,
                partitionCount=load.partitions,
                leaderCount=load.leaders,
            )
        return response.SerializeToString()

    def _addresses(self, own: Address, place: int) -> dict[str, Address]:
        """Return the addresses of all brokers, for a client at `place` (`ExternalAddresses`)."""
        ordinary = {
            broker.id: (host, int(port))
            for broker in self._state.brokers.values()
            if broker.addresses
            for host, _, port in [broker.addresses[0].rpartition(":")]
        }
        ordinary[self._server_id] = own
        return {server: self._external.address(server, place) or each for server, each in ordinary.items()}

    async def _describe_streams(self, names: Sequence[str]) -> list[bytes]:
        """Return an entry for each name."""
        entries, looked_at = [], 0
        async with self._encoding:
            for name in names:
                stream = self._state.streams.get(name)
                if stream is None:
                    unknown = api_pb2.StreamMetadata(name=name, error=api_pb2.StreamMetadata.UNKNOWN_STREAM)
                    entries.append(_field(STREAMS_FIELD, unknown.SerializeToString()))
                    continue
                known = self._known.get(name)
                if known is None or not known.describes(stream):
                    known = self._known[name] = _Encoded(stream)
                for model in stream.partitions:
                    self.encoded += known.look_at(model, self._streams.partition(name, model.id))
                    looked_at += 1
                    if looked_at % PARTITIONS_PER_SLICE == 0:
                        await trio.lowlevel.checkpoint()
                entries.append(known.entry())
            if len(self._known) > len(self._state.streams):
                self._known = {
                    name: kept for name, kept in self._known.items() if name in self._state.streams
                }
        return entries


class _Encoded:
    """The last encoded form of a stream."""

    __slots__ = (
        "_entry",
        "_head",
        "_mirror",
        "_models",
        "_more_subjects",
        "_partitions",
        "_seen",
        "_stream_id",
    )

    def __init__(self, stream: Stream) -> None:
        self._stream_id = stream.stream_id
        self._more_subjects = stream.more_subjects
        self._head = api_pb2.StreamMetadata(
            name=stream.name,
            subject=stream.subject,
            moreSubjects=stream.more_subjects,
            creationTimestamp=stream.creation_ns,
        ).SerializeToString()
        self._mirror = stream.mirror
        if stream.mirror is not None:
            copied = api_pb2.StreamMetadata(
                mirrorSource=stream.mirror.source, mirrorStream=stream.mirror.stream
            )
            self._head += copied.SerializeToString()
        # By partition id: the encoded values, the part that depends only on the metadata, and the whole
        # entry.
        self._seen: list[object] = []
        self._models: list[tuple[PartitionModel, bytes]] = []
        self._partitions: list[bytes] = []
        self._entry: bytes | None = None

    def describes(self, stream: Stream) -> bool:
        """Whether a stream differs from the encoded one only in its partitions."""
        same = self._stream_id == stream.stream_id and self._more_subjects == stream.more_subjects
        return same and self._mirror is stream.mirror

    def look_at(self, model: PartitionModel, partition: Partition | None) -> bool:
        """Encode a partition if it has changed, and return whether it has. Call this in the order of the
        ids."""
        if partition is None:
            seen: tuple[object, ...] = (model,)
        else:
            received = partition.data.received
            model = partition.model
            seen = (
                model,
                partition.data.high_watermark,
                partition.data.newest_offset,
                received.first,
                received.latest,
            )
        number = model.id
        if number == len(self._seen):
            self._seen.append(None)
            self._models.append((model, _encode_model(model)))
            self._partitions.append(b"")
        elif self._seen[number] == seen:
            return False
        if self._models[number][0] is not model:
            self._models[number] = model, _encode_model(model)
        offsets = api_pb2.PartitionMetadata(highWatermark=-1, newestOffset=-1)
        if partition is not None:
            _describe_log(offsets, partition)
        # Two concatenated protobuf messages are one message with the fields of both.
        value = self._models[number][1] + offsets.SerializeToString()
        self._partitions[number] = _field(
            PARTITIONS_FIELD, _KEY_TAG + _varint(number) + _field(MAP_VALUE_FIELD, value)
        )
        self._seen[number] = seen
        self._entry = None
        return True

    def entry(self) -> bytes:
        """Return the entry of the response."""
        if self._entry is None:
            self._entry = _field(STREAMS_FIELD, b"".join([self._head, *self._partitions]))
        return self._entry


def _framed(parts: Sequence[bytes | memoryview]) -> Frames:
    """Join the parts of a response to one message with its length prefix."""
    return Frames(b"".join([message_prefix(sum(map(len, parts))), *parts]))


def _field(number: int, data: bytes) -> bytes:
    """Encode a protobuf field that contains a message."""
    return bytes([number << 3 | 2]) + _varint(len(data)) + data


def _varint(value: int) -> bytes:
    if value < 0x80:
        return bytes([value])
    encoded = bytearray()
    while value >= 0x80:
        encoded.append(value & 0x7F | 0x80)
        value >>= 7
    encoded.append(value)
    return bytes(encoded)


def _encode_model(model: PartitionModel) -> bytes:
    entry = api_pb2.PartitionMetadata()
    _describe_model(entry, model)
    return entry.SerializeToString()


def describe_partition(entry: api_pb2.PartitionMetadata, partition: Partition) -> None:
    """Describe a partition with a replica on this server."""
    _describe_log(entry, partition)
    _describe_model(entry, partition.model)


def _describe_log(entry: api_pb2.PartitionMetadata, partition: Partition) -> None:
    entry.highWatermark = partition.data.high_watermark
    entry.newestOffset = partition.data.newest_offset
    entry.messagesReceivedTimestamps.firstTimestamp = partition.data.received.first
    entry.messagesReceivedTimestamps.latestTimestamp = partition.data.received.latest


def _describe_model(entry: api_pb2.PartitionMetadata, model: PartitionModel) -> None:
    entry.id = model.id
    entry.leader = model.leader
    entry.replicas.extend(model.replicas)
    entry.isr.extend(model.isr)
    entry.paused = model.paused
    entry.readonly = model.readonly
    entry.uncleanEpoch = model.unclean_epoch
    entry.messagesReceivedTimestamps.SetInParent()
    # These fields are present but empty while the partition was never paused or readonly.
    entry.pauseTimestamps.SetInParent()
    entry.pauseTimestamps.firstTimestamp = model.pause_times.first_ns
    entry.pauseTimestamps.latestTimestamp = model.pause_times.latest_ns
    entry.readonlyTimestamps.SetInParent()
    entry.readonlyTimestamps.firstTimestamp = model.readonly_times.first_ns
    entry.readonlyTimestamps.latestTimestamp = model.readonly_times.latest_ns


class ExternalAddresses:
    """The addresses in `external.addresses`, by server and place.

    Clients outside of the servers' network come through a load balancer, a port mapping or a forwarded port
    for each server. A client shows by the address that it has dialled where it is, because gRPC sends that
    address with each call. A server may have several such addresses, for clients at several places: the first
    ones of all servers belong together, the second ones, and so on. The id `*` stands for an address that
    leads to any server. Clients get it for each server that has no address of its own at that place.
    """

    def __init__(self, listed: Iterable[tuple[str, Address]]) -> None:
        self._places: dict[Address, int] = {}
        self._addresses: dict[tuple[str, int], Address] = {}
        seen: Counter[str] = Counter()
        for server_id, (host, port) in listed:
            self._places.setdefault(_place((host, port)), seen[server_id])
            self._addresses[server_id, seen[server_id]] = host, port
            seen[server_id] += 1

    def place_of(self, dialled: Address | None) -> int:
        """Return the place of a client that has dialled an address."""
        return INSIDE if dialled is None else self._places.get(_place(dialled), INSIDE)

    def address(self, server_id: str, place: int) -> Address | None:
        """Return the address of a server for clients at a place. None if they use the ordinary one."""
        return self._addresses.get((server_id, place)) or self._addresses.get((ANY_SERVER, place))


def _place(address: Address) -> Address:
    host, port = address
    return "localhost" if host in _LOCALHOST else host.lower(), port


def parse_authority(authority: str) -> Address | None:
    """Return the host, in lower case, and the port that a client has dialled. None if it has not told."""
    try:
        parts = urlsplit(f"//{authority}")
        host, port = parts.hostname, parts.port
    except ValueError:
        return None  # not every client sends an address
    return (host, port) if host and port else None
