# The Python objects that the log core calls. tests/layout/seam.py checks each use.

# These are Protocols in _log.pyi, which names their members and their implementations.
ctypedef object Event
ctypedef object LogOptions
ctypedef object ReadCycle
ctypedef object SavedProducers
ctypedef object SegmentSnapshot
ctypedef object SocketPoller
ctypedef object SyncProgress
ctypedef object WriteAheadLog

# The flusher calls a writer through Python, so that tests can supply their own.
ctypedef object SyncedLog  # liftbridge._log.LogWriterBase

ctypedef object Cipher  # cryptography.hazmat.primitives.ciphers.aead.AESGCM
ctypedef object FileStatus  # os.stat_result
ctypedef object Layout  # struct.Struct
ctypedef object Uuid  # uuid.UUID
ctypedef object ZstdCompressor  # zstandard.ZstdCompressor
ctypedef object ZstdDecompressor  # zstandard.ZstdDecompressor
