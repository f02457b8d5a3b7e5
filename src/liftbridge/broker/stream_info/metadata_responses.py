"""The responses of `FetchMetadata` and `FetchPartitionMetadata`: servers, streams, partitions and groups.

Any server responds for the whole cluster from its copy of the metadata. It knows the offsets only of
partitions with a local replica, and reports -1 for the others.

Clients request all metadata when they connect and after a leader change, often many at once. The encoded
form of each partition is therefore cached, and only changed partitions are re-encoded. Concurrent requests
for all metadata share one response object (`request_coalescing.py`), so that memory does not grow with the
number of clients.

Invariants:
- A response reflects everything that happened before its request.
- The cached encoding of a stream is dropped when the stream is deleted.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from functools import partial
from urllib.parse import urlsplit

import trio

from liftbridge.broker.config import ServerConfig
from liftbridge.broker.config.partition_settings import partition_settings
from liftbridge.broker.connections.own_addresses import Address, AdvertisedAddresses
from liftbridge.broker.partitions.replica.partition import PartitionReplica, ReplicaState
from liftbridge.broker.partitions.replicas import ReplicaManager
from liftbridge.broker.replication.replica import key_of
from liftbridge.broker.request_coalescing import CoalescedCall
from liftbridge.core.metadata.model import PartitionKey, PartitionRecord, StreamRecord
from liftbridge.core.metadata.state import ClusterState
from liftbridge.net.rpc import EncodedGrpcMessages
from liftbridge.proto import api_pb2
from liftbridge.protocol.grpc_messages import PREFIX_SIZE, message_prefix

# How many partitions are checked before yielding to other tasks. This takes about 1 ms if few have changed.
PARTITIONS_PER_SLICE = 512

# The longest wait for the high watermarks that leaders are about to send. It is short, because clients also
# ask for the metadata when a leader has failed.
WATERMARK_TIMEOUT = 0.1

# Concurrent requests for all metadata share one response per advertised address and client network. This
# limits the number of such responses.
MAX_SHARED_RESPONSES = 16

# Field numbers of FetchMetadataResponse, of StreamMetadata, and of the entries of a map.
STREAMS_FIELD = api_pb2.FetchMetadataResponse.STREAMMETADATA_FIELD_NUMBER
PARTITIONS_FIELD = api_pb2.StreamMetadata.PARTITIONS_FIELD_NUMBER
MAP_VALUE_FIELD = 2
_KEY_TAG = b"\x08"

# These host names are treated as equal, because a client may use any of them to reach a forwarded port.
_LOCALHOST = frozenset({"localhost", "127.0.0.1", "::1"})
ANY_SERVER = "*"
INSIDE = -1
"""The network number of internal clients, which dial no address from `ExternalAddressTable`."""


class MetadataResponseBuilder:
    """The builder of `FetchMetadata` responses. `encoded` counts partition encodings, for tests."""

    def __init__(
        self,
        server_id: str,
        own: AdvertisedAddresses,
        state: ClusterState,
        replicas: ReplicaManager,
        config: ServerConfig,
    ) -> None:
        self.encoded = 0
        self._server_id = server_id
        self._own = own
        self._state = state
        self._replicas = replicas
        self._config = config
        self._known: dict[str, _StreamMetadataCache] = {}
        self._encoding = trio.Lock()
        # The last offset of each partition whose commit was awaited in vain.
        self._overdue: dict[PartitionKey, int] = {}
        self._external = ExternalAddressTable(own.external)
        # Keyed by this server's advertised address and the client's network, which together determine the
        # addresses in a response.
        self._everything: dict[tuple[Address, int], CoalescedCall[bytes]] = {}

    async def of_cluster(
        self, request: api_pb2.FetchMetadataRequest, authority: str = ""
    ) -> EncodedGrpcMessages:
        """Describe all servers, the requested streams (all if none is named), and the requested groups.

        `authority` is the address that the client has dialled. Returns the response with its length prefix.
        """
        dialled = parse_authority(authority)
        own = self._address_for(dialled)
        network = self._external.place_of(dialled)
        if not request.streams:
            if (own, network) not in self._everything:
                if len(self._everything) >= MAX_SHARED_RESPONSES:
                    self._everything.clear()
                self._everything[own, network] = CoalescedCall(
                    partial(self._describe_everything, own, network)
                )
            everything = await self._everything[own, network].ask()
            if not request.groups:
                return EncodedGrpcMessages(everything)
            parts: list[bytes | memoryview] = [memoryview(everything)[PREFIX_SIZE:]]
        else:
            names = list(dict.fromkeys(request.streams))  # a repeated name must not multiply the response
            parts = [self._describe_brokers(own, network), *await self._describe_streams(names)]
        return EncodedGrpcMessages(_framed([*parts, self._describe_groups(dict.fromkeys(request.groups))]))

    def _address_for(self, dialled: Address | None) -> Address:
        """Return the address under which this server is advertised to a client.

        A standalone server can advertise the address that the client dialled. A server in a cluster cannot,
        because that address may belong to a proxy in front of all servers.
        """
        alone = self._own.dialled and len(self._state.brokers) <= 1
        return dialled if alone and dialled is not None else self._own.client

    def servers_at(self, authority: str) -> set[str]:
        """Return the servers, running or not, that are advertised under the address that a client dialled."""
        dialled = parse_authority(authority)
        given = self._addresses(self._address_for(dialled), self._external.place_of(dialled))
        return {server for server, (host, port) in given.items() if (host.lower(), port) == dialled}

    async def _describe_everything(self, own: Address, network: int) -> bytes:
        return _framed(
            [self._describe_brokers(own, network), *await self._describe_streams(list(self._state.streams))]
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

    def _describe_brokers(self, own: Address, network: int) -> bytes:
        """Encode the live servers. This server is always included, because the client has reached it."""
        state = self._state
        response = api_pb2.FetchMetadataResponse(producerNumbers=True, forwardsCalls=True)
        for broker, (host, port) in self._addresses(own, network).items():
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

    def _addresses(self, own: Address, network: int) -> dict[str, Address]:
        """Return the addresses of all servers for a client in the given network (see
        `ExternalAddressTable`)."""
        ordinary = {
            broker.id: (host, int(port))
            for broker in self._state.brokers.values()
            if broker.addresses
            for host, _, port in [broker.addresses[0].rpartition(":")]
        }
        ordinary[self._server_id] = own
        return {server: self._external.address(server, network) or each for server, each in ordinary.items()}

    async def _learn_commits(self, names: Sequence[str]) -> None:
        """Wait briefly until the followers of replicated streams here know that their messages are committed.

        A leader sends its acks before the high watermark. Without this wait, a follower would report a
        message as not committed to the publisher that has just been promised the opposite. A partition that
        cannot commit delays only the first call, because clients ask most often during such a failure.
        """
        streams = filter(None, map(self._state.streams.get, names))
        tails = {
            replica: replica.replica_log.newest_offset
            for stream in streams
            if stream.settings.is_replicated
            for replica in self._replicas.of_stream(stream.name)
            if self._expects_commit(replica, replica.replica_log.newest_offset)
        }
        with trio.move_on_after(WATERMARK_TIMEOUT):
            for replica, newest in tails.items():
                while self._expects_commit(replica, newest):
                    await replica.waiters.wait()
            return
        self._overdue = {key: offset for key, offset in self._overdue.items() if self._replicas.replica(key)}
        self._overdue.update((key_of(replica), newest) for replica, newest in tails.items())

    def _expects_commit(self, replica: PartitionReplica, offset: int) -> bool:
        """Whether a follower is likely to learn within moments that this offset is committed."""
        return (
            replica.state is ReplicaState.FOLLOWING
            and self._overdue.get(key_of(replica), -1) <= replica.replica_log.high_watermark < offset
            and self._server_id in replica.metadata.isr
        )

    async def _describe_streams(self, names: Sequence[str]) -> list[bytes]:
        """Return the encoded `StreamMetadata` entry of each named stream."""
        await self._learn_commits(names)
        entries = []
        checked = 0
        async with self._encoding:
            for name in names:
                stream = self._state.streams.get(name)
                if stream is None:
                    unknown = api_pb2.StreamMetadata(name=name, error=api_pb2.StreamMetadata.UNKNOWN_STREAM)
                    entries.append(_field(STREAMS_FIELD, unknown.SerializeToString()))
                    continue
                known = self._known.get(name)
                if known is None or not known.describes(stream):
                    known = self._known[name] = _StreamMetadataCache(stream, self._config)
                for metadata in stream.partitions:
                    self.encoded += known.update(metadata, self._replicas.partition(name, metadata.id))
                    checked += 1
                    if checked % PARTITIONS_PER_SLICE == 0:
                        await trio.lowlevel.checkpoint()
                entries.append(known.entry())
            if len(self._known) > len(self._state.streams):
                self._known = {
                    name: kept for name, kept in self._known.items() if name in self._state.streams
                }
        return entries


class _StreamMetadataCache:
    """The cached protobuf encoding of one stream's metadata."""

    __slots__ = (
        "_entry",
        "_head",
        "_mirror",
        "_models",
        "_more_subjects",
        "_partitions",
        "_seen",
        "_settings",
        "_stream_id",
    )

    def __init__(self, stream: StreamRecord, config: ServerConfig) -> None:
        self._stream_id = stream.stream_id
        self._more_subjects = stream.more_subjects
        self._settings = stream.settings
        self._head = api_pb2.StreamMetadata(
            name=stream.name,
            subject=stream.subject,
            moreSubjects=stream.more_subjects,
            creationTimestamp=stream.creation_ns,
            ignoresExpectedOffset=not partition_settings(config, stream).streams.concurrency_control,
            keyed=stream.settings.is_keyed,
        ).SerializeToString()
        self._mirror = stream.mirror
        if stream.mirror is not None:
            copied = api_pb2.StreamMetadata(
                mirrorSource=stream.mirror.source, mirrorStream=stream.mirror.stream
            )
            self._head += copied.SerializeToString()
        # Indexed by partition id: the values that were last encoded, the encoding of the fields that come
        # from the cluster metadata, and the complete encoded entry.
        self._seen: list[object] = []
        self._models: list[tuple[PartitionRecord, bytes]] = []
        self._partitions: list[bytes] = []
        self._entry: bytes | None = None

    def describes(self, stream: StreamRecord) -> bool:
        """Return whether the cache is still valid for a stream, apart from changes in its partitions."""
        same = self._stream_id == stream.stream_id and self._more_subjects == stream.more_subjects
        return same and self._mirror is stream.mirror and self._settings is stream.settings

    def update(self, metadata: PartitionRecord, partition: PartitionReplica | None) -> bool:
        """Re-encode a partition if it has changed, and return True in that case.

        Partitions must be passed in ascending order of their ids.
        """
        if partition is None:
            seen: tuple[object, ...] = (metadata,)
        else:
            received = partition.replica_log.received
            metadata = partition.metadata
            seen = (
                metadata,
                partition.replica_log.high_watermark,
                partition.replica_log.newest_offset,
                received.first,
                received.latest,
            )
        number = metadata.id
        if number == len(self._seen):
            self._seen.append(None)
            self._models.append((metadata, _encode_model(metadata)))
            self._partitions.append(b"")
        elif self._seen[number] == seen:
            return False
        if self._models[number][0] is not metadata:
            self._models[number] = metadata, _encode_model(metadata)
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
        """Return the encoded entry of this stream for a `FetchMetadataResponse`."""
        if self._entry is None:
            self._entry = _field(STREAMS_FIELD, b"".join([self._head, *self._partitions]))
        return self._entry


def _framed(parts: Sequence[bytes | memoryview]) -> bytes:
    """Join the parts of a response into one length-prefixed gRPC message."""
    return b"".join([message_prefix(sum(map(len, parts))), *parts])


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


def _encode_model(metadata: PartitionRecord) -> bytes:
    entry = api_pb2.PartitionMetadata()
    _describe_model(entry, metadata)
    return entry.SerializeToString()


def describe_partition(entry: api_pb2.PartitionMetadata, partition: PartitionReplica) -> None:
    """Describe a partition with a replica on this server."""
    _describe_log(entry, partition)
    _describe_model(entry, partition.metadata)


def _describe_log(entry: api_pb2.PartitionMetadata, partition: PartitionReplica) -> None:
    entry.highWatermark = partition.replica_log.high_watermark
    entry.newestOffset = partition.replica_log.newest_offset
    entry.messagesReceivedTimestamps.firstTimestamp = partition.replica_log.received.first
    entry.messagesReceivedTimestamps.latestTimestamp = partition.replica_log.received.latest


def _describe_model(entry: api_pb2.PartitionMetadata, metadata: PartitionRecord) -> None:
    entry.id = metadata.id
    entry.leader = metadata.leader
    entry.replicas.extend(metadata.replicas)
    entry.isr.extend(metadata.isr)
    entry.paused = metadata.paused
    entry.readonly = metadata.readonly
    entry.uncleanEpoch = metadata.unclean_epoch
    entry.messagesReceivedTimestamps.SetInParent()
    # These fields are present but empty while the partition was never paused or readonly.
    entry.pauseTimestamps.SetInParent()
    entry.pauseTimestamps.firstTimestamp = metadata.pause_times.first_ns
    entry.pauseTimestamps.latestTimestamp = metadata.pause_times.latest_ns
    entry.readonlyTimestamps.SetInParent()
    entry.readonlyTimestamps.firstTimestamp = metadata.readonly_times.first_ns
    entry.readonlyTimestamps.latestTimestamp = metadata.readonly_times.latest_ns


class ExternalAddressTable:
    """The addresses in the setting `external.addresses`, by server and client network.

    Clients outside the servers' network connect through a load balancer, a port mapping or one forwarded port
    per server. gRPC sends the dialled address with each call, which reveals the client's network. A server
    may have several external addresses for different networks: the first addresses of all servers form
    network 0, the second ones network 1, and so on. The server id `*` marks an address that leads to any
    server; it is advertised for each server without an address of its own in that network.
    """

    def __init__(self, listed: Iterable[tuple[str, Address]]) -> None:
        self._networks: dict[Address, int] = {}
        self._addresses: dict[tuple[str, int], Address] = {}
        seen: Counter[str] = Counter()
        for server_id, (host, port) in listed:
            self._networks.setdefault(_normalized((host, port)), seen[server_id])
            self._addresses[server_id, seen[server_id]] = host, port
            seen[server_id] += 1

    def place_of(self, dialled: Address | None) -> int:
        """Return the client's network number, given the address that it dialled. The default is `INSIDE`."""
        return INSIDE if dialled is None else self._networks.get(_normalized(dialled), INSIDE)

    def address(self, server_id: str, network: int) -> Address | None:
        """Return a server's address for clients in a network, or None if they use its ordinary address."""
        return self._addresses.get((server_id, network)) or self._addresses.get((ANY_SERVER, network))


def _normalized(address: Address) -> Address:
    host, port = address
    return "localhost" if host in _LOCALHOST else host.lower(), port


def parse_authority(authority: str) -> Address | None:
    """Return the lower-case host and the port that a client dialled, or None if it sent no valid address."""
    try:
        parts = urlsplit(f"//{authority}")
        host = parts.hostname
        port = parts.port
    except ValueError:
        return None  # not every client sends an address
    return (host, port) if host and port else None
