"""The state machine of the cluster: the metadata as a function of all operations so far.

It is pure: no clock, no randomness, no files. `apply` is deterministic, so servers that have applied the same
operations at the same indices have the same state.

Invariants:
- `apply` checks an operation against the state, so a check cannot be outdated. A refused operation changes
  nothing, not even the applied index.
- Restoring the snapshot of any prefix and applying the rest gives the same snapshot as applying everything.
- The UUID of a stream is never reused while the cluster remembers it. The latest deleted ones are kept. So a
  server that was down during a deletion can tell the directory of a deleted stream, which it may remove, from
  an unknown one.
- For each name, the state knows when the last stream with that name was deleted. A cursor that was set before
  that point belongs to the deleted stream, not to a recreated one. For names without a stream, only the
  latest deletions are kept.
- Counts per server are computed from the streams and never stored.
- A snapshot with a higher feature level than that of this version is refused, because this version does not
  know all of its content.
"""

from __future__ import annotations

import uuid
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from itertools import takewhile
from types import MappingProxyType
from typing import TypeAlias

from google.protobuf.message import DecodeError

from liftbridge.core.metadata import mirrors
from liftbridge.core.metadata.access import AccessTable, ChangeAccessOperation, StoredToken
from liftbridge.core.metadata.broker_operations import (
    BrokerOperation,
    Impairment,
    RegisterBrokerOperation,
    SetMaintenanceFlagOperation,
)
from liftbridge.core.metadata.brokers import BrokerRegistry, RegisteredBroker
from liftbridge.core.metadata.durability import guarantees_for, upgraded
from liftbridge.core.metadata.features import check_level, supported_level
from liftbridge.core.metadata.groups import ConsumerGroupRecord, ConsumerGroupTable
from liftbridge.core.metadata.impairments import without_impaired_followers
from liftbridge.core.metadata.mirror_operations import MirrorOperation
from liftbridge.core.metadata.model import (
    NEVER,
    NO_AGREEMENT,
    NO_ERASURES,
    DurabilitySettings,
    ErasedOffsetList,
    FirstAndLatestChangeTimes,
    PartitionRecord,
    SkippedMessage,
    StreamRecord,
    decode_agreement,
    decode_guarantees,
    decode_mirror,
    decode_queues,
    decode_settings,
    encode_guarantees,
    encode_mirror,
    encode_queues,
    encode_settings,
)
from liftbridge.core.metadata.nats_gaps import NO_GAPS, decode_gaps, encode_gaps
from liftbridge.core.metadata.operations import (
    AddPartitionsOperation,
    ClusterOperation,
    CreateStreamOperation,
    DeleteStreamOperation,
    FinishUpgradeOperation,
    GroupOperation,
    Operation,
    OperationError,
    SetStreamReadonlyOperation,
    decode_stream_id,
)
from liftbridge.core.metadata.pausing import (
    PartitionsOperation,
    changed,
    chosen_partitions,
    no_such_partition,
)
from liftbridge.core.metadata.placement import BrokerLoad, ReplicaPlacement
from liftbridge.core.metadata.removal import check_removal
from liftbridge.core.metadata.replica_operations import RebalanceOperation, ReplicaOperation
from liftbridge.core.metadata.replicas import ClusterOperationResult, PartitionChangeSet
from liftbridge.core.metadata.skips import skipped_offsets
from liftbridge.core.metadata.stream_changes import changed as changed_stream
from liftbridge.core.metadata.stream_changes import check_change
from liftbridge.core.metadata.stream_operations import StreamOperation
from liftbridge.core.metadata.stream_subjects import check_subjects
from liftbridge.proto import internal_pb2
from liftbridge.protocol.feature_levels import FeatureLevel
from liftbridge.protocol.grants import grant_of
from liftbridge.protocol.metadata_errors import MetadataError, invalid
from liftbridge.protocol.reasons import Reason

SNAPSHOT_VERSION = 1
# The number of deleted streams whose UUIDs are remembered, so that a server that was down can remove their
# directories. A server is unlikely to miss this many deletions. The UUIDs take 256 KiB in a snapshot.
DELETED_IDS_KEPT = 16_384

# The number of deleted stream names that are remembered, so that a cursor in a deleted stream is not mistaken
# for a cursor in a later stream of the same name.
DELETIONS_KEPT = 16_384

# The object that an operation has changed.
Outcome: TypeAlias = StreamRecord | ConsumerGroupRecord | ClusterOperationResult


class SnapshotError(ValueError):
    """The bytes are not a valid metadata snapshot, or the snapshot is too new for this version."""


class ClusterState:
    """The cluster's metadata state machine, which holds streams, consumer groups, servers and access."""

    def __init__(self) -> None:
        self._applied_index = 0
        self._streams: dict[str, StreamRecord] = {}
        self._by_id: dict[uuid.UUID, StreamRecord] = {}
        self._deleted: dict[uuid.UUID, None] = {}  # an ordered set, the oldest first
        self._deletions: dict[str, int] = {}  # stream name -> Raft index of its deletion, newest last
        self._changed: dict[uuid.UUID, int] = {}  # index of each stream's last change, the newest last
        self._in_sync: Counter[str] = Counter()
        self._hosted: Counter[str] = Counter()
        self._led: Counter[str] = Counter()
        self._preferred: Counter[str] = Counter()
        self._groups = ConsumerGroupTable()
        self._brokers = BrokerRegistry()
        self._access = AccessTable()
        self._feature_level = 0
        self._upgraded_index = 0
        self._balancing = False

    @property
    def applied_index(self) -> int:
        """Index of the last applied operation; 0 before the first."""
        return self._applied_index

    @property
    def streams(self) -> Mapping[str, StreamRecord]:
        """A live view of all streams, keyed by name, in order of creation."""
        return MappingProxyType(self._streams)

    @property
    def groups(self) -> Mapping[str, ConsumerGroupRecord]:
        """A live view of all consumer groups, keyed by id, in order of creation."""
        return self._groups.by_id

    @property
    def coordinated(self) -> Mapping[str, int]:
        """A live view of the number of consumer groups that each server coordinates."""
        return self._groups.coordinated

    @property
    def brokers(self) -> Mapping[str, RegisteredBroker]:
        """A live view of the registered servers, including recently removed ones, keyed by id."""
        return self._brokers.by_id

    @property
    def registry(self) -> BrokerRegistry:
        """The server registry, for elections. Callers must not change it."""
        return self._brokers

    @property
    def access(self) -> AccessTable:
        """The stored tokens and grants. Callers must not change them, and a snapshot replaces the object."""
        return self._access

    @property
    def balancing(self) -> bool:
        """Whether a cluster rebalance is in progress."""
        return self._balancing

    @property
    def feature_level(self) -> int:
        """The feature level in effect: the highest level that any applied operation needs (`features.py`)."""
        return self._feature_level

    @property
    def upgraded_index(self) -> int:
        """The Raft index at which the feature level supported by all servers last rose; 0 if unknown."""
        return self._upgraded_index

    def in_effect(self, level: int) -> bool:
        """Whether the formats and operations of a feature level may be used. Once true, it stays true."""
        return self._feature_level >= level

    @property
    def deleted_ids(self) -> Collection[uuid.UUID]:
        """A live view of the UUIDs of recently deleted streams, the newest last."""
        return self._deleted.keys()

    def groups_of(self, name: str) -> list[str]:
        """Return the ids of the consumer groups that are subscribed to a stream, even to a deleted one."""
        return self._groups.subscribed_to(name)

    def deletion_of(self, name: str) -> int:
        """Return the index at which the previous stream of this name was deleted, or 0 if unknown."""
        stream = self._streams.get(name)
        return self._deletions.get(name, 0) if stream is None else stream.after_deletion

    def changed_since(self, index: int) -> Collection[uuid.UUID]:
        """Return the UUIDs of the streams created, changed or deleted after `index`, the latest last.

        Deleted streams are included while they are in `deleted_ids`. Unchanged streams are not scanned.
        """
        newest_first = takewhile(lambda key: self._changed[key] > index, reversed(self._changed))
        return list(newest_first)[::-1]

    def in_sync(self, broker: str) -> int:
        """Return the number of partitions, including paused ones, that have the server in their ISR."""
        return self._in_sync[broker]

    def stream(self, name: str) -> StreamRecord:
        """Return the stream with this name. Raises MetadataError NOT_FOUND if there is none."""
        stream = self._streams.get(name)
        if stream is None:
            raise _no_such_stream(name)
        return stream

    def stream_by_id(self, stream_id: uuid.UUID) -> StreamRecord | None:
        """Return the stream with a UUID, or None."""
        return self._by_id.get(stream_id)

    def partition(self, name: str, partition_id: int) -> PartitionRecord:
        """Return a partition of a stream. Raises MetadataError NOT_FOUND if either does not exist."""
        partitions = self.stream(name).partitions
        if not 0 <= partition_id < len(partitions):
            raise no_such_partition(self._streams[name], partition_id)
        return partitions[partition_id]

    def skipped_offsets(self, group_id: str, name: str, partition_id: int) -> tuple[int, ...]:
        """Return the offsets of a partition that were skipped for a consumer group, in ascending order."""
        stream = self._streams.get(name)
        return () if stream is None else skipped_offsets(stream, group_id, partition_id)

    def load(self, broker: str) -> BrokerLoad:
        """Return a server's replica and leader counts, which are zero for an unknown server."""
        return BrokerLoad(broker, self._hosted[broker], self._led[broker])

    def settled_load(self, broker: str) -> BrokerLoad:
        """Return a server's load once all leaderships have returned to their preferred servers."""
        return BrokerLoad(broker, self._hosted[broker], self._preferred[broker])

    def check(self, operation: Operation) -> None:
        """Raise MetadataError if `apply` would refuse the operation."""
        check_level(operation, self._feature_level, self.brokers.values())
        if isinstance(operation, GroupOperation):
            self._groups.check(operation, self._streams)
        elif isinstance(operation, CreateStreamOperation):
            self._check_create(operation)
        elif isinstance(operation, AddPartitionsOperation):
            self._check_add_partitions(operation)
        elif isinstance(operation, DeleteStreamOperation):
            self._same_stream(operation)
        elif isinstance(operation, StreamOperation):
            check_change(self._same_stream(operation), operation)
        elif isinstance(operation, MirrorOperation):
            mirrors.check_change(self._same_stream(operation), operation)
        elif isinstance(operation, BrokerOperation):
            self._brokers.check(operation, self._hosts(operation.broker))
            if isinstance(operation, SetMaintenanceFlagOperation):
                check_removal(operation, self._streams.values(), self._brokers)
        elif isinstance(operation, ChangeAccessOperation):
            self._access.check(operation)
        elif not isinstance(operation, ReplicaOperation | RebalanceOperation | FinishUpgradeOperation):
            self._check_partitions(operation)

    def apply(self, index: int, operation: Operation) -> Outcome:
        """Apply a committed operation, whose index must be greater than all earlier ones.

        For a stream operation, return the created, changed or deleted stream. For a consumer group operation,
        return the group, which is empty if its last member has left. For a replica or server operation,
        return the outcome for each partition.

        Raises MetadataError, and changes nothing, if a precondition does not hold.
        """
        assert index > self._applied_index, (index, self._applied_index)
        self.check(operation)
        level = max(self._feature_level, int(operation.level))
        outcome: Outcome
        if isinstance(operation, GroupOperation):
            outcome = self._groups.apply(index, operation, self._streams)
        elif isinstance(operation, CreateStreamOperation):
            outcome = self._created(index, operation, level)
            self._add(outcome)
            self._groups.stream_changed(index, operation.name, self._streams)
        elif isinstance(operation, AddPartitionsOperation):
            outcome = self._grown(index, operation)
            self._replace(outcome)
            self._groups.stream_changed(index, operation.name, self._streams)
        elif isinstance(operation, DeleteStreamOperation):
            outcome = self._streams[operation.name]
            self._remove(outcome)
            self._record_deletion(outcome, index if operation.noted else outcome.after_deletion)
            self._groups.stream_changed(index, operation.name, self._streams)
        elif isinstance(operation, StreamOperation):
            outcome = changed_stream(index, self._streams[operation.name], operation, level)
            self._replace(outcome)
        elif isinstance(operation, MirrorOperation):
            outcome = mirrors.changed(index, self._streams[operation.name], operation, level)
            self._replace(outcome)
        elif isinstance(operation, ClusterOperation):
            outcome = self._apply_to_cluster(index, operation)
        elif isinstance(operation, RebalanceOperation):
            self._balancing = not operation.end
            outcome = ClusterOperationResult(())
        elif isinstance(operation, ChangeAccessOperation):
            self._access.apply(operation)
            outcome = ClusterOperationResult(())
        elif isinstance(operation, FinishUpgradeOperation):
            if self._feature_level < FeatureLevel.SAFE_DEFAULTS <= level:
                for stream in list(self._streams.values()):
                    self._replace(upgraded(index, stream))
            outcome = ClusterOperationResult(())
        else:
            stream = self._streams[operation.name]
            outcome = changed(index, stream, operation, records_gaps=self.in_effect(FeatureLevel.GAPS))
            self._replace(outcome)
        self._applied_index = index
        self._feature_level = level
        return outcome

    def _apply_to_cluster(self, index: int, operation: ClusterOperation) -> ClusterOperationResult:
        compares = max(self._feature_level, operation.level) >= FeatureLevel.LOG_COMPARISON
        changes = PartitionChangeSet(
            index,
            self._by_id,
            self._brokers,
            self._led,
            compares_logs=compares,
            impaired_transfer=self.in_effect(FeatureLevel.IMPAIRED_TRANSFER),
        )
        if isinstance(operation, BrokerOperation):
            before = self.brokers.get(operation.broker)
            outcome = changes.apply_broker_operation(
                operation, before, self._apply_to_brokers(index, operation)
            )
        else:
            outcome = changes.apply_replica_operation(operation)
        for stream in changes.streams():
            self._replace(stream)
        return outcome

    def _apply_to_brokers(self, index: int, operation: BrokerOperation) -> RegisteredBroker:
        is_first = not self.brokers
        before = supported_level(self.brokers.values())
        if isinstance(operation, RegisterBrokerOperation) and not self.in_effect(FeatureLevel.TOPOLOGY):
            operation = replace(operation, machine="", unfit=False)  # as on servers of earlier releases
        if isinstance(operation, RegisterBrokerOperation) and not self.in_effect(FeatureLevel.IMPAIRMENTS):
            operation = replace(operation, impairment=Impairment.NONE)
        record = self._brokers.apply(index, operation)
        after = supported_level(self.brokers.values())
        if not is_first and after > before and after >= FeatureLevel.EXPLICIT_UPGRADE:
            self._upgraded_index = index
        return record

    def snapshot(self) -> bytes:
        """Encode the whole state. Equal states have equal encodings."""
        return internal_pb2.ClusterSnapshot(
            version=SNAPSHOT_VERSION,
            applied_index=self._applied_index,
            streams=[_encode_stream(stream) for stream in self._streams.values()],
            deleted_stream_ids=[stream_id.bytes for stream_id in self._deleted],
            groups=self._groups.encode(),
            brokers=self._brokers.encode(),
            feature_level=self._feature_level,
            upgraded_index=self._upgraded_index,
            balancing=self._balancing,
            grants=[grant._asdict() for grant in self._access.grants()],
            tokens=[token.encode() for token in self._access.tokens.values()],
            deletions=[
                internal_pb2.NotedDeletion(name=name, index=index) for name, index in self._deletions.items()
            ],
        ).SerializeToString(deterministic=True)

    def restore(self, data: bytes) -> None:
        """Replace this state with a snapshot. Raises SnapshotError, and changes nothing, if it is invalid."""
        restored = ClusterState()
        message = internal_pb2.ClusterSnapshot()
        try:
            message.ParseFromString(data)
            if message.version != SNAPSHOT_VERSION:
                raise SnapshotError(
                    f"the snapshot has layout version {message.version}, but this version of liftbridge "
                    f"reads only version {SNAPSHOT_VERSION}; start the version that wrote it, or a newer one"
                )
            if message.feature_level > FeatureLevel.CURRENT:
                raise SnapshotError(
                    f"the snapshot has feature level {message.feature_level}, this version of liftbridge "
                    f"supports {FeatureLevel.CURRENT}; start the version that wrote it, or a newer one"
                )
            for stored in message.streams:
                stream = _decode_stream(stored)
                if stream.name in restored._streams or stream.stream_id in restored._by_id:
                    raise SnapshotError(f"the snapshot holds stream {stream.name!r} twice")
                restored._add(stream)
            restored._deleted = dict.fromkeys(decode_stream_id(data) for data in message.deleted_stream_ids)
            restored._deletions = {deletion.name: deletion.index for deletion in message.deletions}
            restored._groups = ConsumerGroupTable.decode(message.groups)
            restored._brokers = BrokerRegistry.decode(message.brokers)
            restored._access = AccessTable(
                map(grant_of, message.grants), map(StoredToken.decode, message.tokens)
            )
        except (DecodeError, OperationError) as error:
            raise SnapshotError(f"the snapshot is damaged: {error}") from error
        restored._applied_index = message.applied_index
        # A snapshot does not record when each stream last changed, so all streams count as changed.
        restored._changed = dict.fromkeys([*restored._deleted, *restored._by_id], message.applied_index)
        restored._feature_level = message.feature_level
        restored._upgraded_index = message.upgraded_index
        restored._balancing = message.balancing
        # Assign everything at once, so that no state is half restored.
        self.__dict__.update(restored.__dict__)

    def check_name_is_free(self, name: str) -> None:
        """Raise MetadataError ALREADY_EXISTS if a stream has this name."""
        if name in self._streams:
            text = f"stream {name!r} exists already; delete it first or choose another name"
            raise MetadataError(Reason.ALREADY_EXISTS, text)

    def _check_create(self, operation: CreateStreamOperation) -> None:
        self.check_name_is_free(operation.name)
        if operation.stream_id in self._by_id or operation.stream_id in self._deleted:
            raise invalid(
                f"stream id {operation.stream_id} has been used before; a new stream needs a new UUID"
            )
        if not operation.name or not operation.subject:
            raise invalid("a stream needs a name and a subject")
        if not operation.partitions:
            raise invalid(f"stream {operation.name!r} needs at least one partition")
        check_subjects(
            (operation.subject, *operation.more_subjects), len(operation.partitions), operation.settings
        )
        self._check_placed(operation, 0)

    def _check_add_partitions(self, operation: AddPartitionsOperation) -> None:
        stream = self._same_stream(operation)
        count = len(stream.partitions)
        if operation.first != count:
            raise MetadataError(
                Reason.FAILED_PRECONDITION,
                f"stream {operation.name!r} has {count} partitions by now, not {operation.first} as the "
                "request assumed, because another request added partitions first",
            )
        if not operation.partitions:
            raise invalid(f"the operation adds no partition to stream {operation.name!r}")
        if stream.settings.is_keyed:
            raise MetadataError(
                Reason.FAILED_PRECONDITION,
                f"stream {stream.name!r} is keyed, and more partitions would move its keys; `liftbridge "
                f"stream copy {stream.name} NEW --partitions {count + len(operation.partitions)}` copies it",
            )
        check_subjects(stream.subjects, count + len(operation.partitions), stream.settings)
        self._check_placed(operation, count)

    def _check_placed(self, operation: CreateStreamOperation | AddPartitionsOperation, first: int) -> None:
        """Check the placement of new partitions, whose ids start at `first`."""
        self._groups.check_stream(operation.name, len(operation.partitions))
        for partition_id, placement in enumerate(operation.partitions, first):
            if placement.leader not in placement.replicas:
                raise invalid(
                    f"leader {placement.leader!r} of partition {partition_id} of stream "
                    f"{operation.name!r} is not among its replicas"
                )
            if len(set(placement.replicas)) != len(placement.replicas):
                raise invalid(
                    f"partition {partition_id} of stream {operation.name!r} has two replicas on one broker"
                )
            if self._brokers.known_dead(placement.leader):
                raise MetadataError(
                    Reason.FAILED_PRECONDITION,
                    f"leader {placement.leader!r} of partition {partition_id} of stream {operation.name!r} "
                    "is down or was removed; place it on another broker",
                )

    def _check_partitions(self, operation: PartitionsOperation) -> None:
        stream = self._same_stream(operation)
        chosen_partitions(stream, operation.partitions)
        if isinstance(operation, SetStreamReadonlyOperation) and not operation.readonly:
            mirrors.refuse_mirror(stream, "it cannot be made writable")

    def _same_stream(
        self,
        operation: PartitionsOperation
        | StreamOperation
        | MirrorOperation
        | AddPartitionsOperation
        | DeleteStreamOperation,
    ) -> StreamRecord:
        """Return the operation's stream. Raises NOT_FOUND if it was deleted, even if it was recreated."""
        stream = self.stream(operation.name)
        if stream.stream_id != operation.stream_id:
            raise _no_such_stream(operation.name)
        return stream

    def _created(self, index: int, operation: CreateStreamOperation, level: int) -> StreamRecord:
        guarantees = guarantees_for(operation.settings, operation.guarantees, level)
        stream = StreamRecord(
            name=operation.name,
            subject=operation.subject,
            more_subjects=operation.more_subjects,
            group=operation.group,
            stream_id=operation.stream_id,
            creation_ns=operation.creation_ns,
            settings=operation.settings,
            partitions=self._placed(index, operation.partitions, 0, guarantees),
            guarantees=guarantees,
            after_deletion=self._deletions.get(operation.name, 0),
            wanted_replicas=operation.wanted_replicas,
            created_index=index if level >= FeatureLevel.GROUP_PATTERNS else 0,
        )
        return stream if operation.mirror is None else mirrors.created(stream, operation.mirror)

    def _placed(
        self, index: int, placements: Sequence[ReplicaPlacement], first: int, guarantees: DurabilitySettings
    ) -> tuple[PartitionRecord, ...]:
        """Return new partitions with ids from `first` on."""
        partitions = (
            PartitionRecord(
                id=partition_id,
                replicas=placement.replicas,
                isr=tuple(broker for broker in placement.replicas if not self._brokers.known_dead(broker)),
                leader=placement.leader,
                leader_epoch=index,
                epoch=index,
            )
            for partition_id, placement in enumerate(placements, first)
        )
        return tuple(
            without_impaired_followers(partition, guarantees, self._brokers) for partition in partitions
        )

    def _grown(self, index: int, operation: AddPartitionsOperation) -> StreamRecord:
        """Return the stream with the added partitions, which are read-only if all existing partitions are."""
        stream = self._streams[operation.name]
        new = self._placed(index, operation.partitions, operation.first, stream.guarantees)
        if all(partition.readonly for partition in stream.partitions):
            times = stream.partitions[0].readonly_times
            new = tuple(partition._replace(readonly=True, readonly_times=times) for partition in new)
        if self.in_effect(FeatureLevel.LANES):
            stream = replace(stream, earlier_counts=(*stream.earlier_counts, operation.first))
        return replace(stream, partitions=stream.partitions + new, key_fence=0)  # the keys have moved

    def _hosts(self, broker: str) -> bool:
        """Whether a server has a replica of any partition, including paused ones."""
        return any(
            broker in partition.replicas
            for stream in self._streams.values()
            for partition in stream.partitions
        )

    def _add(self, stream: StreamRecord) -> None:
        self._streams[stream.name] = stream
        self._by_id[stream.stream_id] = stream
        self._deletions.pop(stream.name, None)  # the deletion index has moved to `stream.after_deletion`
        self._count(stream, 1)

    def _remove(self, stream: StreamRecord) -> None:
        del self._streams[stream.name]
        del self._by_id[stream.stream_id]
        self._count(stream, -1)
        self._deleted[stream.stream_id] = None
        if len(self._deleted) > DELETED_IDS_KEPT:
            oldest = next(iter(self._deleted))
            del self._deleted[oldest], self._changed[oldest]

    def _record_deletion(self, stream: StreamRecord, index: int) -> None:
        if index:
            self._deletions[stream.name] = index
            if len(self._deletions) > DELETIONS_KEPT:
                del self._deletions[next(iter(self._deletions))]

    def _replace(self, stream: StreamRecord) -> None:
        """Replace a stream by its changed version."""
        self._count(self._streams[stream.name], -1)
        self._streams[stream.name] = stream
        self._by_id[stream.stream_id] = stream
        self._count(stream, 1)

    def _count(self, stream: StreamRecord, change: int) -> None:
        """Add a stream's replicas and leaders to the per-broker counts, or subtract them for `change=-1`."""
        self._changed.pop(stream.stream_id, None)
        self._changed[stream.stream_id] = self._applied_index + 1  # `apply` advances the index later
        for partition in stream.partitions:
            for replica in partition.isr:
                self._in_sync[replica] += change
            if not partition.paused:
                if partition.leader:
                    self._led[partition.leader] += change
                for preferred in partition.target[:1]:
                    self._preferred[preferred] += change
                for replica in partition.replicas:
                    self._hosted[replica] += change


def _no_such_stream(name: str) -> MetadataError:
    return MetadataError(Reason.STREAM_NOT_FOUND, f"No such stream: {name!r}")


def _encode_stream(stream: StreamRecord) -> internal_pb2.StreamState:
    return internal_pb2.StreamState(
        name=stream.name,
        subject=stream.subject,
        more_subjects=stream.more_subjects,
        group=stream.group,
        stream_id=stream.stream_id.bytes,
        creation_ns=stream.creation_ns,
        settings=encode_settings(stream.settings),
        partitions=[
            internal_pb2.PartitionState(
                replicas=partition.replicas,
                isr=partition.isr,
                leader=partition.leader,
                leader_epoch=partition.leader_epoch,
                epoch=partition.epoch,
                paused=partition.paused,
                readonly=partition.readonly,
                pause_first_ns=partition.pause_times.first_ns,
                pause_latest_ns=partition.pause_times.latest_ns,
                readonly_first_ns=partition.readonly_times.first_ns,
                readonly_latest_ns=partition.readonly_times.latest_ns,
                elr=partition.elr,
                last_known=partition.last_known,
                unclean_epoch=partition.unclean_epoch,
                adding=partition.adding,
                removing=partition.removing,
                running_for_move=partition.running_for_move,
                purged=partition.purged,
                compares_on_resume=partition.compares_on_resume,
                erased=partition.erasures.offsets,
                erased_forgotten=partition.erasures.forgotten,
                erased_end=partition.erasures.end,
                erased_ids=partition.erasures.ids,
                given_up=[{"first": first, "next": end} for first, end in partition.erasures.given_up],
                erased_keys=partition.erasures.keys,
                erased_earlier=partition.erasures.earlier,
                erased_whole_keys=partition.erasures.whole_keys,
                erased_inherited=partition.erasures.inherited,
                deletions=partition.deletions._asdict() if partition.deletions != NO_AGREEMENT else None,
                gaps=encode_gaps(partition.gaps),
            )
            for partition in stream.partitions
        ],
        resume_all=stream.resume_all,
        mirror=encode_mirror(stream.mirror),
        promoted_at=stream.promoted_at,
        promoted_state_ns=stream.promoted_state_ns,
        guarantees=encode_guarantees(stream.guarantees),
        after_deletion=stream.after_deletion,
        wanted_replicas=stream.wanted_replicas,
        key_fence=stream.key_fence,
        earlier_counts=stream.earlier_counts,
        skips=[skip._asdict() for skip in stream.skips],
        queues=encode_queues(stream.queues),
        created_index=stream.created_index,
    )


def _decode_stream(message: internal_pb2.StreamState) -> StreamRecord:
    return StreamRecord(
        name=message.name,
        subject=message.subject,
        more_subjects=tuple(message.more_subjects),
        group=message.group,
        stream_id=decode_stream_id(message.stream_id),
        creation_ns=message.creation_ns,
        settings=decode_settings(message.settings),
        partitions=tuple(
            PartitionRecord(
                id=partition_id,
                replicas=tuple(partition.replicas),
                isr=tuple(partition.isr),
                leader=partition.leader,
                leader_epoch=partition.leader_epoch,
                epoch=partition.epoch,
                paused=partition.paused,
                readonly=partition.readonly,
                pause_times=_times(partition.pause_first_ns, partition.pause_latest_ns),
                readonly_times=_times(partition.readonly_first_ns, partition.readonly_latest_ns),
                elr=tuple(partition.elr),
                last_known=tuple(partition.last_known),
                unclean_epoch=partition.unclean_epoch,
                adding=tuple(partition.adding),
                removing=tuple(partition.removing),
                running_for_move=partition.running_for_move,
                purged=partition.purged,
                compares_on_resume=partition.compares_on_resume,
                erasures=_erasures(partition),
                deletions=decode_agreement(partition.deletions)
                if partition.HasField("deletions")
                else NO_AGREEMENT,
                gaps=decode_gaps(partition.gaps) if partition.HasField("gaps") else NO_GAPS,
            )
            for partition_id, partition in enumerate(message.partitions)
        ),
        resume_all=message.resume_all,
        mirror=decode_mirror(message.mirror),
        promoted_at=tuple(message.promoted_at),
        promoted_state_ns=message.promoted_state_ns,
        guarantees=decode_guarantees(message.guarantees),
        after_deletion=message.after_deletion,
        wanted_replicas=message.wanted_replicas,
        key_fence=message.key_fence,
        earlier_counts=tuple(message.earlier_counts),
        skips=tuple(
            SkippedMessage(skip.group_id, skip.partition, skip.offset, skip.leader_epoch)
            for skip in message.skips
        ),
        queues=decode_queues(message.queues),
        created_index=message.created_index,
    )


def _erasures(partition: internal_pb2.PartitionState) -> ErasedOffsetList:
    if not (partition.erased_end or partition.erased_whole_keys):
        return NO_ERASURES
    return ErasedOffsetList(
        tuple(partition.erased),
        partition.erased_forgotten,
        partition.erased_end,
        tuple(partition.erased_ids),
        tuple((offsets.first, offsets.next) for offsets in partition.given_up),
        tuple(partition.erased_keys),
        partition.erased_earlier,
        partition.erased_whole_keys,
        partition.erased_inherited,
    )


def _times(first_ns: int, latest_ns: int) -> FirstAndLatestChangeTimes:
    return FirstAndLatestChangeTimes(first_ns, latest_ns) if first_ns or latest_ns else NEVER
