# The Python objects that replication calls. tests/layout/seam.py checks each use.

# For the rules:
ctypedef object IsrTracker  # liftbridge.core.replication.isr.IsrTracker
ctypedef object LeaderMessage  # a Protocol in _replication.pyi
ctypedef object PartitionLeaderLease  # liftbridge.core.replication.lease.PartitionLeaderLease
ctypedef object LogView  # liftbridge.core.replication.messages.LogView
# For links, leaders and followers:
ctypedef object CatchUpWindow  # liftbridge.broker.replication.fill_rate.CatchUpWindow
ctypedef object BatchSender  # liftbridge.broker.replication.followers.BatchSender
ctypedef object PartitionReplicator  # liftbridge.broker.replication.replicator.PartitionReplicator
ctypedef object ReplicaLog  # liftbridge.broker.partitions.replica.replica_log.ReplicaLog
ctypedef object NatsIntake  # liftbridge.broker.partitions.intake.nats_intake.NatsIntake
ctypedef object Log  # liftbridge.log.log.Log
ctypedef object ReplicaRole  # liftbridge.broker.partitions.replica.role.ReplicaRole
ctypedef object ReplicaFetcher  # liftbridge.broker.replication.fetcher.ReplicaFetcher
# For readers:
ctypedef object NonblockingResponseSender  # liftbridge.net.rpc.request.NonblockingResponseSender
ctypedef object PartitionReplica  # liftbridge.broker.partitions.replica.partition.PartitionReplica
ctypedef object PartitionRecord  # liftbridge.core.metadata.model.PartitionRecord
# For `Consume`:
ctypedef object Http2MessageStream  # liftbridge.net.rpc.message_stream.Http2MessageStream
ctypedef object MessageCompressor  # liftbridge.net.rpc.compression.MessageCompressor
ctypedef object Event  # trio.Event
ctypedef object Member  # liftbridge.protocol.group_member.Member
ctypedef object OwnedPartition  # liftbridge.protocol.group_partitions.OwnedPartition
ctypedef object Position  # liftbridge.protocol.group_partitions.Position
ctypedef object Wakeup  # liftbridge.util.wakeup.Wakeup
ctypedef object WorkWindow  # liftbridge.protocol.group_window.WorkWindow

# Classes of the other extensions are called through Python too, so that tests can supply their own.
ctypedef object DeduplicationState  # liftbridge._log.DeduplicationState
ctypedef object FilterIndex  # liftbridge._log.FilterIndex
ctypedef object LogReader  # liftbridge.log.reader.LogReader
ctypedef object LogWriter  # liftbridge.log.writer.LogWriter
ctypedef object RecordFilter  # liftbridge._log.RecordFilter
ctypedef object ReadCycle  # liftbridge.native._wire.ReadCycle
ctypedef object TrafficMeter  # liftbridge.native._wire.TrafficMeter

ctypedef object Deque  # collections.deque
ctypedef object Mapping  # collections.abc.Mapping
ctypedef object OrderedKeys  # collections.OrderedDict
ctypedef object Uuid  # uuid.UUID
