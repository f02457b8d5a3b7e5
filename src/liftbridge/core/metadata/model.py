"""Streams and partitions in the metadata: immutable values.

The state machine replaces these values and never changes them. So a `StreamRecord` is always a consistent
version, and another thread can write a snapshot.

A UUID identifies a stream. If a stream is deleted and another is created with the same name, it gets another
UUID. So their files and messages are never confused.
"""

from __future__ import annotations

import uuid
from collections.abc import Iterable
from dataclasses import asdict, dataclass, replace
from typing import Any, NamedTuple, TypeAlias

from liftbridge.core.metadata.nats_gaps import NO_GAPS, GapRecord
from liftbridge.core.offset_ranges import OffsetRanges
from liftbridge.proto import api_pb2, internal_pb2
from liftbridge.protocol.queue_settings import NO_QUEUE_SETTINGS, QueueSettings
from liftbridge.protocol.stream_settings import FIELDS
from liftbridge.protocol.stream_settings import StreamSettings as StreamSettings

PartitionKey: TypeAlias = tuple[uuid.UUID, int]
"""A partition: the UUID of its stream, and its number."""


@dataclass(frozen=True, slots=True)
class FirstAndLatestChangeTimes:
    """When a partition's pause or read-only flag first and last changed, in Unix nanoseconds; 0 for never."""

    first_ns: int = 0
    latest_ns: int = 0

    def with_change_at(self, now_ns: int) -> FirstAndLatestChangeTimes:
        """Return a copy with `latest_ns` set to `now_ns`, and `first_ns` too if it was still 0."""
        return FirstAndLatestChangeTimes(self.first_ns or now_ns, now_ns)


# One shared instance for the many partitions that were never paused or made read-only.
NEVER = FirstAndLatestChangeTimes()


@dataclass(frozen=True, slots=True)
class DurabilitySettings:
    """The stream settings that elections depend on, stored in the metadata so that all servers agree.

    Attributes:
        min_isr: nothing is committed with fewer in-sync replicas. A partition with fewer replicas than that
            needs all of them (`PartitionRecord.required_isr`).
        unclean_election: whether a replica that may lack committed messages can lead if no other can.
        synced: whether a message counts as replicated only when it is on disk. Then a power failure loses no
            committed message.
        majority: whether a partition with three or more replicas also needs most of them in sync. The state
            machine derives this from the stream's durability (`durability.py`).
    """

    min_isr: int = 1
    unclean_election: bool = False
    synced: bool = False
    majority: bool = False

    def min_isr_of(self, replicas: int) -> int:
        """Return the minimum ISR of a partition with this number of replicas."""
        return max(self.min_isr, replicas // 2 + 1) if self.majority and replicas >= 3 else self.min_isr


# One shared instance for all streams with the default durability settings.
DEFAULT_GUARANTEES = DurabilitySettings()


@dataclass(frozen=True, slots=True)
class ErasedOffsetList:
    """The erased messages of a partition (`erasures.py`).

    Attributes:
        offsets: the offsets of the latest erasures, the oldest erasure first.
        forgotten: the number of earlier erasures. Every replica has completed them.
        end: one more than the highest offset that was ever erased or given up, or read before a recovery of
            the cluster. A log that has lost messages continues there.
        ids: an `ERASED_ID` for each message in `offsets` whose id was known for deduplication.
        given_up: the ranges of lost offsets whose loss an operator has accepted.
        keys: an `ERASED_KEY` for each message in `offsets` with which the older ones of its key are erased.
        earlier: an `EARLIER_OFFSET` for each of the latest forgotten erasures. Older servers kept none.
        whole_keys: a `WHOLE_KEY` for each erased key that does not depend on `offsets`, the oldest first.
        inherited: an `INHERITED` for each erased message that is older than its stream.
    """

    offsets: tuple[int, ...] = ()
    forgotten: int = 0
    end: int = 0
    ids: tuple[bytes, ...] = ()
    given_up: OffsetRanges = ()
    keys: tuple[bytes, ...] = ()
    earlier: bytes = b""
    whole_keys: bytes = b""
    inherited: bytes = b""

    @property
    def hides_messages(self) -> bool:
        """Whether a log has anything to hide and to remove."""
        return bool(self.offsets or self.whole_keys)

    @property
    def count(self) -> int:
        """The number of messages ever erased from the partition, including those no longer in `offsets`."""
        return self.forgotten + len(self.offsets)


# One shared instance for all partitions without erased messages.
NO_ERASURES = ErasedOffsetList()


class DeletionAgreement(NamedTuple):
    """Which tombstones and expired records of a partition compaction may remove (`deletions.py`).

    Attributes:
        clean: no replica has a record that a deletion below this offset hides.
        since_ns: since when that is known, or 0 once those deletions may be removed.
        removed: the tombstones below this offset may be removed.
        expired_ns: so may the records below `removed` that had expired at this time.
    """

    clean: int = 0
    since_ns: int = 0
    removed: int = 0
    expired_ns: int = 0


NO_AGREEMENT = DeletionAgreement()


def decode_agreement(message: internal_pb2.Deletions) -> DeletionAgreement:
    return DeletionAgreement(message.clean, message.since_ns, message.removed, message.expired_ns)


class PartitionRecord(NamedTuple):
    """A partition of a stream.

    This is a NamedTuple because `dataclasses.replace` takes six times as long as `_replace`, and thousands of
    partitions are replaced at once when a server dies.

    Attributes:
        id: its number in the stream, from 0.
        replicas: ids of the servers that have a replica, the preferred leader first.
        isr: the in-sync replicas, including the leader; empty if there is no leader.
        leader: id of its leader; "" if it has none and is offline.
        leader_epoch: index of the operation that elected this leader or removed the last one. It fences
            earlier leaders.
        epoch: index of the operation that last changed replicas, isr or leader.
        paused: whether its resources are released until it is resumed.
        readonly: whether it refuses new messages.
        pause_times: when it was paused or resumed.
        readonly_times: when it became readonly or writable.
        elr: eligible leader replicas (KIP-966). They left the ISR when it had too few members to commit
            anything, so they have every committed message.
        last_known: replicas that were in sync or eligible when the ISR was last large enough, but may have
            lost unsynced messages since. If no complete replica is left, one of these has the most messages.
        unclean_epoch: leader epoch of the last election that may have lost committed messages; 0 for none.
        adding: the replicas that a reassignment adds, until they are in sync.
        removing: the replicas that the reassignment removes when it completes.
        running_for_move: whether the partition is paused but runs during its reassignment, because new
            replicas need a leader. It is paused again afterwards.
        purged: messages below this offset were removed by request. A log may still have them, but hides them.
        compares_on_resume: whether a replica's server has restarted while the partition was paused. That
            replica may lack messages, so the replicas' logs are compared when the partition is resumed.
        erasures: the messages that were erased by request. A log may still have them, but hides them.
        deletions: which tombstones and expired records compaction may remove.
        gaps: when it may have missed messages from NATS.
    """

    id: int
    replicas: tuple[str, ...]
    isr: tuple[str, ...]
    leader: str
    leader_epoch: int
    epoch: int
    paused: bool = False
    readonly: bool = False
    pause_times: FirstAndLatestChangeTimes = NEVER
    readonly_times: FirstAndLatestChangeTimes = NEVER
    elr: tuple[str, ...] = ()
    last_known: tuple[str, ...] = ()
    unclean_epoch: int = 0
    adding: tuple[str, ...] = ()
    removing: tuple[str, ...] = ()
    running_for_move: bool = False
    purged: int = 0
    compares_on_resume: bool = False
    erasures: ErasedOffsetList = NO_ERASURES
    deletions: DeletionAgreement = NO_AGREEMENT
    gaps: GapRecord = NO_GAPS

    @property
    def opened_ns(self) -> int:
        """When a partition that takes messages was last resumed or made writable, or 0."""
        return max(self.pause_times.latest_ns, self.readonly_times.latest_ns)

    @property
    def moving(self) -> bool:
        """Whether a reassignment is in progress."""
        return bool(self.adding or self.removing)

    @property
    def target(self) -> tuple[str, ...]:
        """The replicas that the partition will have once any reassignment in progress has completed."""
        return tuple(broker for broker in self.replicas if broker not in self.removing)

    def is_candidate(self, broker: str) -> bool:
        """Whether an automatic election may rely on the log of this server."""
        return broker in self.isr or broker in self.elr or broker in self.last_known

    def min_isr(self, guarantees: DurabilitySettings) -> int:
        """Return the minimum ISR. During a reassignment, the smaller set of replicas decides the majority."""
        return guarantees.min_isr_of(len(self.replicas) - max(len(self.adding), len(self.removing)))

    def required_isr(self, guarantees: DurabilitySettings) -> int:
        """Return the ISR size needed to commit: the minimum ISR, capped by the replica count.

        The replica count normally excludes replicas that a reassignment is still adding. It includes them
        while a former ISR member may be eligible to lead, because a lower minimum could allow commits that
        this member lacks.
        """
        left = self.elr or self.last_known
        return min(self.min_isr(guarantees), len(self.replicas) - (0 if left else len(self.adding)))


class MirrorDivergenceResult(NamedTuple):
    """The result of comparing a partition of a mirror with its source.

    Attributes:
        partition: its id.
        unclean_epoch: the source's last unclean election that is known not to affect the mirror's messages.
        divergence: why the partition is no longer copied; empty while it is copied.
        clean_at_start: the source's `DeletionAgreement.clean` when the mirror began.
    """

    partition: int
    unclean_epoch: int = 0
    divergence: str = ""
    clean_at_start: int = 0

    @classmethod
    def decode(cls, message: internal_pb2.SourceCheck) -> MirrorDivergenceResult:
        return cls(message.partition, message.unclean_epoch, message.divergence, message.clean_at_start)


# The entry in `MirrorSyncState.own` which means that the mirror overrides its source's subjects.
OWN_SUBJECTS = "subjects"


@dataclass(frozen=True, slots=True)
class MirrorSyncState:
    """The state other than messages that a mirror has copied from its source.

    Attributes:
        subjects: the source's subjects when last copied. Changes to them are applied to the mirror.
        own: the names of the settings that the mirror overrides instead of copying them.
        state_ns: the time up to which the source's consumer state has been copied; 0 if it never was.
        all_state: whether the source exports all consumer state. Only 0.9.0 reads this, after a rollback.
        dead_letters: whether this stream's dead letters are mirrored too, in the stream `<name>.dead`.
        erasures: by partition, how many erasures of the source were applied. Trailing zeros are omitted.
    """

    subjects: tuple[str, ...] = ()
    own: frozenset[str] = frozenset()
    state_ns: int = 0
    all_state: bool = False
    dead_letters: bool = False
    erasures: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class MirrorRecord:
    """The source and state of a mirror stream. Credentials for the source are in the server configuration.

    Attributes:
        source: the name of the other cluster in the configuration of the servers.
        stream: the name of the stream there.
        creation_ns: the creation time of that stream, which distinguishes it from a later one of that name.
        stopped: whether a promotion has begun. Nothing is copied from then on.
        checks: the results of comparisons with the source, ordered by partition id.
        followed: the state other than messages that was copied from the source. None until the cluster has
            feature level `FeatureLevel.STREAM_STATE` and has connected to the source.
    """

    source: str
    stream: str
    creation_ns: int
    stopped: bool = False
    checks: tuple[MirrorDivergenceResult, ...] = ()
    followed: MirrorSyncState | None = None

    def check_of(self, partition_id: int) -> MirrorDivergenceResult:
        matching = (check for check in self.checks if check.partition == partition_id)
        return next(matching, MirrorDivergenceResult(partition_id))


class SkippedMessage(NamedTuple):
    """A message that a consumer group does not receive. The fields are those of `SkipMessageOperation`."""

    group_id: str
    partition: int
    offset: int
    leader_epoch: int


@dataclass(frozen=True, slots=True)
class StreamRecord:
    """The metadata of a stream.

    Attributes:
        name: unique among existing streams.
        subject: the NATS subject of partition 0; see `partition_subject` for the others.
        group: NATS queue group of the subscriptions, empty for none.
        stream_id: UUID, never reused; directories and internal addresses contain it.
        creation_ns: time of its creation, ns since the epoch.
        settings: the settings that override the server's defaults.
        partitions: by partition id.
        resume_all: whether a publish to one paused partition resumes them all.
        guarantees: the settings that elections depend on.
        mirror: the source that it copies; None for an ordinary stream.
        promoted_at: if it was a mirror, the next offsets of its partitions at the promotion.
        promoted_state_ns: if it was a mirror, when its consumer state was last copied; 0 for never.
        after_deletion: index of the operation that deleted the previous stream of this name; 0 for none.
        more_subjects: further recorded subjects, which get the same partition suffixes.
        wanted_replicas: the replica count to which it grows as servers join, if the cluster had too few when
            the stream was created or the cluster was recovered; otherwise 0.
        key_fence: while it is about to become keyed, the index of the `FenceKeysOperation`; otherwise 0.
        earlier_counts: the numbers of partitions that it has had since level 8, without the current
            one.
        skips: the messages that were skipped for consumer groups, the oldest skip first (`skips.py`).
        queues: the groups whose queues an operator has given settings, sorted (`queue_edits.py`).
        created_index: index of the operation that created it; 0 if that was before level 11.
    """

    name: str
    subject: str
    group: str
    stream_id: uuid.UUID
    creation_ns: int
    settings: StreamSettings
    partitions: tuple[PartitionRecord, ...]
    resume_all: bool = False
    guarantees: DurabilitySettings = DEFAULT_GUARANTEES
    after_deletion: int = 0
    more_subjects: tuple[str, ...] = ()
    mirror: MirrorRecord | None = None
    promoted_at: tuple[int, ...] = ()
    promoted_state_ns: int = 0
    wanted_replicas: int = 0
    key_fence: int = 0
    earlier_counts: tuple[int, ...] = ()
    skips: tuple[SkippedMessage, ...] = ()
    queues: tuple[tuple[str, QueueSettings], ...] = ()
    created_index: int = 0

    def queue_settings(self, group: str) -> QueueSettings:
        return next((settings for name, settings in self.queues if name == group), NO_QUEUE_SETTINGS)

    @property
    def refuses_misplaced_keys(self) -> bool:
        """Whether a partition refuses a message whose key belongs to another one."""
        return self.settings.is_keyed or self.key_fence > 0

    @property
    def replication_factor(self) -> int:
        return max(self.wanted_replicas, *(len(partition.target) for partition in self.partitions))

    @property
    def fewest_replicas(self) -> int:
        """The smallest number of replicas of a partition, once the reassignments in progress are complete."""
        return min(len(partition.replicas) - len(partition.removing) for partition in self.partitions)

    @property
    def subjects(self) -> tuple[str, ...]:
        return (self.subject, *self.more_subjects)

    def with_partition(self, partition: PartitionRecord) -> StreamRecord:
        """Return the stream with one partition replaced."""
        before = self.partitions[: partition.id]
        after = self.partitions[partition.id + 1 :]
        return replace(self, partitions=(*before, partition, *after))

    @property
    def shares_subjects(self) -> bool:
        """Whether every partition records the stream's subjects unchanged, and keeps its own keys."""
        return bool(self.settings.key_from_subject)

    def partition_subject(self, partition_id: int) -> str:
        """Return the subject to which servers publish the messages for a partition."""
        return f"{self.subject}.{partition_id}" if partition_id and not self.shares_subjects else self.subject

    def partition_subjects(self, partition_id: int) -> tuple[str, ...]:
        """Return all subjects that a partition records, with `partition_subject` first."""
        if partition_id and not self.shares_subjects:
            return tuple(f"{subject}.{partition_id}" for subject in self.subjects)
        return (*self.subjects, *self.zero_subjects)

    @property
    def zero_subjects(self) -> tuple[str, ...]:
        """The extra subjects `<subject>.0` that partition 0 listens on if `nats_zero_suffix` is set.

        NATS's `partition()` subject mapping adds a suffix for every partition, including partition 0.
        """
        if not self.settings.nats_zero_suffix or len(self.partitions) == 1 or self.shares_subjects:
            return ()
        subjects = self.subjects
        return tuple(f"{subject}.0" for subject in subjects if f"{subject}.0" not in subjects)


def is_unfinished(stream: StreamRecord) -> bool:
    """Whether the stream was created by a backup restore that has not finished yet."""
    since_creation = FirstAndLatestChangeTimes(stream.creation_ns, stream.creation_ns)
    return all(
        partition.readonly and partition.readonly_times == since_creation for partition in stream.partitions
    )


def subjects_of_request(request: api_pb2.CreateStreamRequest) -> tuple[str, ...]:
    """Return the distinct subjects in a client's request, or `("",)` if it names none."""
    first = [request.subject] if request.subject or not request.moreSubjects else []
    return tuple(dict.fromkeys([*first, *request.moreSubjects]))


def settings_of_request(request: api_pb2.CreateStreamRequest) -> StreamSettings:
    """Return the settings in a client's request.

    A setting is present if its protobuf wrapper message is, even with the value 0 or false. Strings have no
    wrapper, so an empty one means that the setting is absent.
    """
    values: dict[str, Any] = {}
    for name, setting in FIELDS.items():
        value = getattr(request, setting.request_field)
        if isinstance(value, str):
            if value:
                values[name] = value
        elif request.HasField(setting.request_field):
            values[name] = 0 if value.value == -1 and setting.unlimited else value.value
    return StreamSettings(**values)


def request_of_settings(settings: StreamSettings) -> api_pb2.CreateStreamRequest:
    """Build a request with these settings. This is the inverse of `settings_of_request`."""
    request = api_pb2.CreateStreamRequest()
    for name, value in settings.given().items():
        FIELDS[name].put(request, value)
    return request


def encode_settings(settings: StreamSettings) -> internal_pb2.StreamSettings:
    return internal_pb2.StreamSettings(**settings.given())


def decode_settings(message: internal_pb2.StreamSettings) -> StreamSettings:
    return StreamSettings(**{name: getattr(message, name) for name in FIELDS if message.HasField(name)})


def encode_queues(queues: Iterable[tuple[str, QueueSettings]]) -> list[dict[str, Any]]:
    """Return the fields of a message `QueueSettings` for each queue, which fit any of the `.proto` files."""
    return [{"group": group, **settings.given()} for group, settings in queues]


def decode_queues(messages: Iterable[Any]) -> tuple[tuple[str, QueueSettings], ...]:
    return tuple((each.group, QueueSettings.of_message(each)) for each in messages)


def encode_mirror(mirror: MirrorRecord | None) -> internal_pb2.Mirror | None:
    if mirror is None:
        return None
    return internal_pb2.Mirror(
        source=mirror.source,
        stream=mirror.stream,
        creation_ns=mirror.creation_ns,
        stopped=mirror.stopped,
        checks=[internal_pb2.SourceCheck(**check._asdict()) for check in mirror.checks],
        followed=None if mirror.followed is None else encode_followed(mirror.followed),
    )


def decode_mirror(message: internal_pb2.Mirror) -> MirrorRecord | None:
    """Decode the result of `encode_mirror`. Return None for an unset message, whose `source` is empty."""
    if not message.source:
        return None
    checks = tuple(map(MirrorDivergenceResult.decode, message.checks))
    followed = decode_followed(message.followed) if message.HasField("followed") else None
    return MirrorRecord(
        message.source, message.stream, message.creation_ns, message.stopped, checks, followed
    )


def encode_followed(followed: MirrorSyncState) -> internal_pb2.Followed:
    return internal_pb2.Followed(**asdict(followed) | {"own": sorted(followed.own)})


def decode_followed(message: internal_pb2.Followed) -> MirrorSyncState:
    return MirrorSyncState(
        tuple(message.subjects),
        frozenset(message.own),
        message.state_ns,
        message.all_state,
        message.dead_letters,
        tuple(message.erasures),
    )


def encode_guarantees(guarantees: DurabilitySettings) -> internal_pb2.Guarantees | None:
    """Encode durability settings as a protobuf message, or return None if they are the defaults."""
    if guarantees == DEFAULT_GUARANTEES:
        return None
    return internal_pb2.Guarantees(**asdict(guarantees))


def decode_guarantees(message: internal_pb2.Guarantees) -> DurabilitySettings:
    guarantees = DurabilitySettings(
        message.min_isr or 1, message.unclean_election, message.synced, message.majority
    )
    return DEFAULT_GUARANTEES if guarantees == DEFAULT_GUARANTEES else guarantees
