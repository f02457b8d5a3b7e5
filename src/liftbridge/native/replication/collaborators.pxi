# The Python objects that replication calls. tests/layout/seam.py checks each use.

# These are Protocols in _replication.pyi, which names their members and their implementations.
# For the rules:
ctypedef object IsrTracker
ctypedef object LeaderMessage
ctypedef object Lease
ctypedef object LogOffsets
# For links, leaders and followers:
ctypedef object CatchUpWindow
ctypedef object FetchReceiver
ctypedef object FetcherOwner
ctypedef object FollowedReplica
ctypedef object FollowerListener
ctypedef object FollowerLog
ctypedef object LeaderRole
ctypedef object LedReplica
ctypedef object MessageReceiver
# For readers:
ctypedef object ReadLog
ctypedef object ReaderOutlet
ctypedef object ReadReplica
ctypedef object PartitionRecord
# For `Consume`:
ctypedef object CallOutlet
ctypedef object Compressor
ctypedef object Event
ctypedef object Member
ctypedef object OwnedPartition
ctypedef object Position
ctypedef object Wakeup
ctypedef object WorkWindow

# Classes of the other extensions are called through Python too, so that tests can supply their own.
ctypedef object DeduplicationState  # liftbridge._log.DeduplicationState
ctypedef object FilterIndex  # liftbridge._log.FilterIndex
ctypedef object LogReader  # liftbridge._log.LogReaderBase
ctypedef object LogWriter  # liftbridge._log.LogWriterBase
ctypedef object RecordFilter  # liftbridge._log.RecordFilter
ctypedef object ReadCycle  # liftbridge.native._wire.ReadCycle
ctypedef object TrafficMeter  # liftbridge.native._wire.TrafficMeter

ctypedef object Deque  # collections.deque
ctypedef object Mapping  # collections.abc.Mapping
ctypedef object OrderedKeys  # collections.OrderedDict
ctypedef object Uuid  # uuid.UUID
