"""What the metadata tests share: generated operations, and a way to run many of them."""

from __future__ import annotations

import dataclasses
import uuid
from collections.abc import Sequence

from hypothesis import strategies as st

from liftbridge.core.metadata.broker_operations import (
    AdmitBrokerOperation,
    BrokerMaintenanceFlag,
    DrainBrokerOperation,
    FenceBrokerOperation,
    RegisterBrokerOperation,
    SetMaintenanceFlagOperation,
    ShutdownKind,
    UnfenceBrokerOperation,
    UnregisterBrokerOperation,
    WithdrawReplicasOperation,
)
from liftbridge.core.metadata.model import DeletionAgreement, DurabilitySettings, StreamSettings
from liftbridge.core.metadata.nats_gaps import Gap, GapRecord
from liftbridge.core.metadata.operations import (
    AddPartitionsOperation,
    ChangeMembersOperation,
    ChangeSubscriptionsOperation,
    CreateStreamOperation,
    DeleteStreamOperation,
    FinishUpgradeOperation,
    JoinGroupOperation,
    LeaveGroupOperation,
    Operation,
    PauseStreamOperation,
    ResumeStreamOperation,
    SetStreamReadonlyOperation,
)
from liftbridge.core.metadata.placement import ReplicaPlacement
from liftbridge.core.metadata.replica_operations import (
    AlterIsrOperation,
    ChangeLeadersOperation,
    ElectionMode,
    GapChange,
    IsrChange,
    LeaderChange,
    ReassignPartitionsOperation,
    RebalanceOperation,
    RecordGapsOperation,
    ReplicaOperation,
    ReplicaReassignment,
)
from liftbridge.core.metadata.state import ClusterState
from liftbridge.core.metadata.stream_operations import (
    AgreeOnDeletionsOperation,
    ClearSkipsOperation,
    EditStreamOperation,
    EraseMessagesOperation,
    FenceKeysOperation,
    GiveUpOffsetsOperation,
    PartitionPurgePoint,
    PurgeStreamOperation,
    SkipMessageOperation,
)
from liftbridge.protocol.feature_levels import FeatureLevel
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.stream_settings import FIELDS
from liftbridge.util.quantities import INT64_MAX

BROKERS = ("alpha", "beta", "gamma")
NAMES = ("a", "b", "c", "sip:123@host")

int64s = st.integers(min_value=-(2**63), max_value=2**63 - 1)
int32s = st.integers(min_value=-(2**31), max_value=2**31 - 1)
# Few ids, so that some are used twice.
stream_ids = st.integers(min_value=0, max_value=30).map(lambda number: uuid.UUID(int=number))


def values_of(setting):
    """What a setting may be in the metadata."""
    if setting.words:
        return st.sampled_from(list(setting.words))
    return st.booleans() if setting.kind == "switch" else int64s if setting.maximum == INT64_MAX else int32s


settings = st.builds(
    StreamSettings, **{name: st.none() | values_of(setting) for name, setting in FIELDS.items()}
)

placements = st.lists(st.sampled_from(BROKERS), min_size=1, max_size=3, unique=True).flatmap(
    lambda replicas: st.builds(ReplicaPlacement, st.just(tuple(replicas)), st.sampled_from(replicas))
)

creates = st.builds(
    CreateStreamOperation,
    name=st.sampled_from(NAMES),
    subject=st.text(min_size=1, max_size=8),
    group=st.text(max_size=4),
    stream_id=stream_ids,
    creation_ns=int64s,
    settings=settings,
    partitions=st.lists(placements, min_size=1, max_size=3).map(tuple),
    guarantees=st.builds(DurabilitySettings, st.integers(1, 3), st.booleans(), st.booleans()),
)
additions = st.builds(
    AddPartitionsOperation,
    name=st.sampled_from(NAMES),
    stream_id=stream_ids,
    first=st.integers(0, 3),
    partitions=st.lists(placements, min_size=1, max_size=2).map(tuple),
)
deletes = st.builds(
    DeleteStreamOperation,
    name=st.sampled_from(NAMES),
    stream_id=stream_ids,
    request=st.integers(min_value=0, max_value=2**64 - 1),
    noted=st.booleans(),
)
# A delete that means a stream by name, with the UUID it has when its turn comes.
deletes_by_name = st.sampled_from(NAMES)

# Few enough that most are there, and some are not.
partition_ids = st.lists(st.integers(0, 2) | int32s, max_size=3).map(tuple)
pauses = st.builds(
    PauseStreamOperation,
    name=st.sampled_from(NAMES),
    stream_id=stream_ids,
    partitions=partition_ids,
    resume_all=st.booleans(),
    time_ns=int64s,
)
resumes = st.builds(
    ResumeStreamOperation,
    name=st.sampled_from(NAMES),
    stream_id=stream_ids,
    partitions=partition_ids,
    time_ns=int64s,
)
readonlys = st.builds(
    SetStreamReadonlyOperation,
    name=st.sampled_from(NAMES),
    stream_id=stream_ids,
    partitions=partition_ids,
    readonly=st.booleans(),
    time_ns=int64s,
)
of_partitions = pauses | resumes | readonlys
edits = st.builds(
    EditStreamOperation,
    name=st.sampled_from(NAMES),
    stream_id=stream_ids,
    settings=settings,
    reset=st.lists(st.sampled_from(list(FIELDS)), max_size=2).map(tuple),
    guarantees=st.builds(DurabilitySettings, st.integers(1, 3), st.booleans(), st.booleans()),
)
purges = st.builds(
    PurgeStreamOperation,
    name=st.sampled_from(NAMES),
    stream_id=stream_ids,
    partitions=st.lists(
        st.builds(
            PartitionPurgePoint, st.integers(0, 2), st.integers(0, 2**63 - 1), st.integers(0, 2**64 - 1)
        ),
        max_size=2,
    ).map(tuple),
)
agreements = st.builds(
    AgreeOnDeletionsOperation,
    name=st.sampled_from(NAMES),
    stream_id=stream_ids,
    partition=st.integers(0, 2),
    leader_epoch=st.integers(0, 9),
    agreement=st.builds(DeletionAgreement, *[st.integers(0, 9)] * 4),
)
key_fences = st.builds(
    FenceKeysOperation, name=st.sampled_from(NAMES), stream_id=stream_ids, lifts=st.integers(0, 3)
)
given_up = st.builds(
    GiveUpOffsetsOperation,
    name=st.sampled_from(NAMES),
    stream_id=stream_ids,
    partition=st.integers(0, 2),
    first=st.integers(0, 9),
    next_offset=st.integers(0, 2**63 - 1),
    leader_epoch=st.integers(0, 9),
)
erasures = st.builds(
    EraseMessagesOperation,
    name=st.sampled_from(NAMES),
    stream_id=stream_ids,
    partition=st.integers(0, 2),
    offsets=st.lists(st.integers(0, 2**63 - 1), max_size=3).map(tuple),
    leader_epoch=st.integers(0, 2**64 - 1),
    confirmed=st.integers(0, 2**64 - 1),
    confirmed_by=st.lists(st.sampled_from(["a", "b"]), max_size=2).map(tuple),
)
skips = st.builds(
    SkipMessageOperation,
    st.sampled_from(NAMES),
    stream_ids,
    st.just("g"),
    st.integers(0, 2),
    int64s,
    st.integers(0, 9),
) | st.builds(ClearSkipsOperation, st.sampled_from(NAMES), stream_ids, st.just("g"), partition_ids)
# They mean the stream that has the name when their turn comes.
of_partitions_by_name = (
    of_partitions | additions | edits | purges | erasures | given_up | agreements | key_fences | skips
).map(lambda operation: ("by name", operation))

brokers = st.sampled_from(BROKERS)
epochs = st.integers(0, 2**64 - 1)
uuids = st.uuids()
wishes = st.lists(st.tuples(stream_ids, st.integers(0, 2), brokers), max_size=2).map(tuple)
registers = st.builds(
    RegisterBrokerOperation,
    brokers,
    uuids,
    st.lists(st.text(max_size=8), max_size=2).map(tuple),
    st.sampled_from(["", "east", "west"]),
    st.integers(0, 2**32 - 1),
    st.sampled_from(ShutdownKind),
    returns=st.booleans(),
    machine=st.sampled_from(["", "m1", "m2"]),
    unfit=st.booleans(),
)
of_brokers = (
    registers
    | st.builds(FenceBrokerOperation, brokers, epochs, wishes)
    | st.builds(UnfenceBrokerOperation, brokers, epochs)
    | st.builds(AdmitBrokerOperation, brokers, epochs)
    | st.builds(DrainBrokerOperation, brokers, epochs, wishes)
    | st.builds(UnregisterBrokerOperation, brokers, epochs)
    | st.builds(SetMaintenanceFlagOperation, brokers, st.sampled_from(BrokerMaintenanceFlag), st.booleans())
    | st.builds(
        WithdrawReplicasOperation,
        brokers,
        epochs,
        st.lists(st.tuples(stream_ids, st.integers(0, 2)), max_size=3).map(tuple),
        st.booleans(),
    )
)


def _batches(changes: st.SearchStrategy[object]) -> st.SearchStrategy[object]:
    return st.lists(changes, max_size=3).map(tuple)


periods = st.tuples(st.integers(0, 20), st.integers(1, 10)).map(lambda each: Gap(each[0], sum(each)))
gap_records = st.builds(
    GapRecord,
    st.none() | periods.map(lambda gap: gap._replace(reason="no leader")),
    st.none() | periods,
    st.integers(0, 3),
)
of_replicas = (
    st.builds(RecordGapsOperation, _batches(st.builds(GapChange, stream_ids, st.integers(0, 3), gap_records)))
    | st.builds(
        AlterIsrOperation,
        _batches(
            st.builds(
                IsrChange,
                stream_ids,
                st.integers(0, 3),
                epochs,
                brokers,
                epochs,
                st.lists(st.tuples(brokers, epochs), max_size=3).map(tuple),
                st.lists(brokers, max_size=1).map(tuple),
            )
        ),
    )
    | st.builds(
        ChangeLeadersOperation,
        _batches(
            st.builds(
                LeaderChange, stream_ids, st.integers(0, 3), epochs, brokers, st.sampled_from(ElectionMode)
            )
        ),
    )
    | st.builds(
        ReassignPartitionsOperation,
        _batches(
            st.builds(
                ReplicaReassignment,
                stream_ids,
                st.integers(0, 3),
                epochs,
                st.lists(brokers, max_size=3, unique=True).map(tuple),
            )
        ),
    )
)
balances = st.builds(RebalanceOperation, st.booleans())
finishes = st.builds(FinishUpgradeOperation, st.just(FeatureLevel.CURRENT))
consumers = st.sampled_from(("c1", "c2"))
of_members = st.builds(
    JoinGroupOperation,
    st.just("g"),
    consumers,
    st.sets(st.sampled_from(NAMES), min_size=1, max_size=2).map(lambda names: tuple(sorted(names))),
    brokers,
    instance=st.sampled_from(["", "first run", "second run"]),
    replaced=st.integers(0, 5),
    work_timeout_ms=st.sampled_from([0, 60_000]),
    patterns=st.sampled_from([(), (), ("*",)]),
    client=st.sampled_from(["", "shop"]),
) | st.builds(LeaveGroupOperation, st.just("g"), consumers, st.integers(0, 5), st.booleans())
some_names = st.sets(st.sampled_from(NAMES), max_size=2).map(lambda names: tuple(sorted(names)))
of_members |= st.builds(
    ChangeSubscriptionsOperation, st.just("g"), consumers, st.integers(0, 5), some_names, some_names
)
of_groups = of_members | st.builds(ChangeMembersOperation, st.just("g"), _batches(of_members))
# They fit the state when their turn comes, as far as names of servers allow it.
fitting = (of_brokers | of_replicas | of_groups).map(lambda operation: ("fitting", operation))

histories = st.lists(
    creates
    | additions
    | deletes
    | deletes_by_name
    | finishes
    | edits
    | purges
    | erasures
    | given_up
    | key_fences
    | skips
    | agreements
    | of_partitions
    | of_partitions_by_name
    | of_brokers
    | of_replicas
    | of_groups
    | balances
    | fitting,
    max_size=20,
)
# As many servers and replicas as there can be: most of this is accepted.
cluster_histories = st.tuples(
    st.lists(registers, min_size=3, max_size=3, unique_by=lambda operation: operation.broker),
    st.lists(creates | of_partitions_by_name | balances | fitting, max_size=30),
).map(
    lambda parts: [
        *parts[0],
        *(("fitting", UnfenceBrokerOperation(name, 0)) for name in BROKERS),
        *parts[1],
    ]
)


def run(history: Sequence[Operation | str | tuple[str, Operation]]) -> list[tuple[ClusterState, Operation]]:
    """Apply a history to a new state; each accepted operation with the state before it, then the end."""
    state = ClusterState()
    accepted = []
    for step in history:
        if isinstance(step, str):
            if step not in state.streams:
                continue
            step = DeleteStreamOperation(step, state.streams[step].stream_id)
        if isinstance(step, tuple) and step[0] == "fitting":
            step = fitted(state, step[1])
        if isinstance(step, tuple):
            step = step[1]
            if step.name not in state.streams:
                continue
            step = dataclasses.replace(step, stream_id=state.streams[step.name].stream_id)
            if isinstance(step, AddPartitionsOperation):
                step = dataclasses.replace(step, first=len(state.streams[step.name].partitions))
        before = copy_of(state)
        try:
            state.apply(state.applied_index + 1, step)
        except MetadataError:
            continue
        accepted.append((before, step))
    return accepted


def fitted(state: ClusterState, operation: Operation) -> Operation:
    """An operation on servers, replicas or groups, so changed that it fits the state."""
    if isinstance(operation, RegisterBrokerOperation | SetMaintenanceFlagOperation):
        return operation
    if isinstance(operation, ReplicaOperation):
        if not state.streams:
            return operation
        return dataclasses.replace(
            operation, changes=tuple(_fitted_change(state, change) for change in operation.changes)
        )
    if isinstance(operation, ChangeMembersOperation):
        return dataclasses.replace(
            operation, changes=tuple(fitted(state, change) for change in operation.changes)
        )
    if isinstance(operation, JoinGroupOperation | LeaveGroupOperation | ChangeSubscriptionsOperation):
        group = state.groups.get(operation.group_id)
        member = None if group is None else group.members.get(operation.consumer_id)
        joined = 0 if member is None else member.joined
        if not isinstance(operation, JoinGroupOperation):
            return dataclasses.replace(operation, joined=joined)
        streams = tuple(name for name in operation.streams if name in state.streams)
        return dataclasses.replace(operation, streams=streams or operation.streams, replaced=joined)
    record = state.brokers.get(operation.broker)
    changes: dict[str, object] = {"broker_epoch": record.epoch if record else 0}
    if isinstance(operation, WithdrawReplicasOperation):
        changes["replicas"] = tuple(
            (stream.stream_id, partition.id)
            for stream in state.streams.values()
            for partition in stream.partitions
            if (partition.id + len(operation.replicas)) % 2
        )
    return dataclasses.replace(operation, **changes)  # type: ignore[arg-type]


def _fitted_change(
    state: ClusterState, change: IsrChange | LeaderChange | ReplicaReassignment | GapChange
) -> object:
    streams = list(state.streams.values())
    stream = streams[change.stream_id.int % len(streams)]
    partition = stream.partitions[change.partition % len(stream.partitions)]
    values = {"stream_id": stream.stream_id, "partition": partition.id}
    if not isinstance(change, GapChange):
        values["epoch"] = partition.epoch
    if isinstance(change, IsrChange):
        members = {partition.leader, *(broker for broker, _ in change.isr)} & set(state.brokers)
        values |= {
            "leader": partition.leader,
            "leader_epoch": partition.leader_epoch,
            "isr": tuple((broker, state.brokers[broker].epoch) for broker in sorted(members)),
        }
    return dataclasses.replace(change, **values)  # type: ignore[arg-type]


def copy_of(state: ClusterState) -> ClusterState:
    """An equal state, through the snapshot."""
    copy = ClusterState()
    copy.restore(state.snapshot())
    return copy


def create(name: str = "orders", number: int = 1, **changes: object) -> CreateStreamOperation:
    """A valid operation to create a stream; `number` makes its UUID."""
    values: dict[str, object] = {
        "name": name,
        "subject": name,
        "group": "",
        "stream_id": uuid.UUID(int=number),
        "creation_ns": 1_700_000_000_000_000_000,
        "settings": StreamSettings(),
        "partitions": (ReplicaPlacement(("alpha",), "alpha"),),
    }
    return CreateStreamOperation(**{**values, **changes})  # type: ignore[arg-type]
