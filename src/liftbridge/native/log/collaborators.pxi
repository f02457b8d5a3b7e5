# The Python objects that the log core calls. tests/layout/seam.py checks each use.

ctypedef object Event  # trio.Event
ctypedef object LogOptions  # liftbridge.log.options.LogOptions
ctypedef object ReadCycle  # liftbridge.native._wire.ReadCycle
ctypedef object SavedProducers  # liftbridge.log.saved_producers.SavedProducers
ctypedef object SegmentSnapshot  # liftbridge.log.state.SegmentSnapshot
ctypedef object SocketPoller  # liftbridge.net.poller.SocketPoller
ctypedef object SyncProgress  # liftbridge.util.sync_progress.SyncProgress
ctypedef object WriteAheadLog  # liftbridge.log.write_ahead.WriteAheadLog

# The flusher calls a writer through Python, so that tests can supply their own.
ctypedef object LogWriter  # liftbridge.log.writer.LogWriter

ctypedef object Cipher  # cryptography.hazmat.primitives.ciphers.aead.AESGCM
ctypedef object FileStatus  # os.stat_result
ctypedef object Layout  # struct.Struct
ctypedef object Uuid  # uuid.UUID
ctypedef object ZstdCompressor  # zstandard.ZstdCompressor
ctypedef object ZstdDecompressor  # zstandard.ZstdDecompressor
