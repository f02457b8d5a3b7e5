"""The names that `liftbridge.client` and `liftbridge.client.sync` share, apart from the errors."""

from liftbridge.client._cluster.backups import StreamCursor, StreamExport
from liftbridge.client._cluster.calls import Problem
from liftbridge.client._cluster.cluster import (
    BrokerState,
    BrokerStatus,
    ClusterStatus,
    DiskSpace,
    ElectedLeader,
    Move,
    PartitionStatus,
    PlacementRisk,
    ReachedQuota,
)
from liftbridge.client._cluster.erasures import Erasure, PendingErasure
from liftbridge.client._cluster.groups import (
    ConsumerGroup,
    ConsumerGroups,
    ConsumerMember,
    ConsumerPosition,
    ResetPosition,
    ResetTarget,
    SkippedMessage,
    StuckGroup,
)
from liftbridge.client._cluster.history import MessageCopy, MessageFacts, MessageHistory, MessageReader
from liftbridge.client._cluster.mirrors import CreatedMirror, PromotedPartition
from liftbridge.client._cluster.queues import (
    DeadJob,
    JobState,
    OpenJob,
    QueueDescription,
    QueuePartition,
    QueuePosition,
    RetriedJobs,
)
from liftbridge.client._cluster.readers import (
    MessageSources,
    OpenSubscription,
    QueueReader,
    StreamPublisher,
    StreamReaders,
)
from liftbridge.client._cluster.streams import (
    PartitionContents,
    PurgedPartition,
    StreamDescription,
    StreamSettings,
)
from liftbridge.client._cluster.upgrades import UpgradeStatus
from liftbridge.client._connections.tls import tls_context
from liftbridge.client._publish.partitioners import Partitioner, RoundRobin, by_key
from liftbridge.client._queues.delays import delayed
from liftbridge.client._tracing.tracing import process_span
from liftbridge.client.options import Options
from liftbridge.client.values import (
    ANY_OFFSET,
    Ack,
    AckPolicy,
    Broker,
    Event,
    EventTimestamps,
    Gap,
    GroupInfo,
    KeyHistory,
    Message,
    Metadata,
    MirrorInfo,
    Outgoing,
    PartitionInfo,
    Progress,
    StartPosition,
    StopPosition,
    StreamInfo,
    Timestamp,
)
from liftbridge.protocol.coverage import UncoveredPeriod
from liftbridge.protocol.keys import partition_of_key
from liftbridge.util.termination import interrupt_on_sigterm

__all__ = [
    "Options",
    "tls_context",
    "interrupt_on_sigterm",
    "process_span",
    "Outgoing",
    "Event",
    "ANY_OFFSET",
    "Ack",
    "AckPolicy",
    "Message",
    "Gap",
    "UncoveredPeriod",
    "KeyHistory",
    "Progress",
    "StartPosition",
    "StopPosition",
    "Timestamp",
    "Partitioner",
    "by_key",
    "partition_of_key",
    "RoundRobin",
    "Metadata",
    "Broker",
    "StreamInfo",
    "MirrorInfo",
    "CreatedMirror",
    "PromotedPartition",
    "PartitionInfo",
    "EventTimestamps",
    "GroupInfo",
    "ClusterStatus",
    "UpgradeStatus",
    "BrokerStatus",
    "DiskSpace",
    "ReachedQuota",
    "BrokerState",
    "PartitionContents",
    "PartitionStatus",
    "PlacementRisk",
    "Problem",
    "StreamDescription",
    "StreamSettings",
    "PurgedPartition",
    "Erasure",
    "PendingErasure",
    "MessageHistory",
    "MessageFacts",
    "MessageCopy",
    "MessageReader",
    "Move",
    "ElectedLeader",
    "StreamCursor",
    "StreamExport",
    "delayed",
    "QueueDescription",
    "QueuePartition",
    "OpenJob",
    "RetriedJobs",
    "DeadJob",
    "JobState",
    "QueuePosition",
    "ConsumerGroup",
    "ConsumerGroups",
    "ConsumerMember",
    "ConsumerPosition",
    "SkippedMessage",
    "StuckGroup",
    "ResetPosition",
    "ResetTarget",
    "StreamReaders",
    "OpenSubscription",
    "QueueReader",
    "StreamPublisher",
    "MessageSources",
]
