# Compresses and encrypts the body of a batch for storage, and decodes it again for reads.
#
# A codec belongs to one segment and works on whole batches, so its overhead occurs per batch and not per
# message. On disk:
#
#     compressed   the records as one LZ4 block or one Zstandard frame that contains its size. If that is not
#                  smaller, the batch is stored uncompressed, and its attributes say so
#     encrypted    12 bytes nonce | AES-256-GCM of the records, compressed or not | 16 bytes tag
#
# The attributes of a batch say how it is stored, so a log stays readable after its settings have changed.
# Nonces are random. A nonce that is derived from the offset could repeat, because a batch may be truncated and
# written again at the same offset. Random nonces are safe for up to 2^32 batches per key. Each segment has its
# own data key, and cannot hold that many batches.
#
# The header is not encrypted, because recovery and replication work without keys. The header fields that locate
# and describe the records are authenticated with the body as associated data, little-endian:
#
#     16s UUID of the stream | u32 partition | i64 base offset | u64 epoch | u16 attributes | u32 count |
#     u32 last delta | i64 base timestamp | i64 max timestamp | u32 length of the records
#
# Invariants:
#
# - The result of `decode` has the length that the header says. For an encrypted batch, the result is exactly
#   the input of `encode`.
# - An encrypted body is authenticated as a whole before it is decompressed.
# - Decompression never uses more memory than the length in the header, which is limited.
# - A segment with a data key returns no unencrypted batches. Otherwise an attacker could forge one.
# - Several threads may use a codec at once.

# The numbers of the codecs in the attributes of a batch.
cdef enum:
    CODEC_NONE, CODEC_LZ4, CODEC_ZSTD

COMPRESSIONS = {"none": CODEC_NONE, "lz4": CODEC_LZ4, "zstd": CODEC_ZSTD}

cdef enum:
    NONCE_BYTES = 12
    TAG_BYTES = 16
    ZSTD_LEVEL = 1  # on JSON messages in batches of 256 KiB, level 3 took 1.7 times as long and saved nothing
    LZ4_MAX_RATIO = 255  # the best compression ratio that LZ4 can reach

cdef Layout ASSOCIATED_DATA = Struct("<16sIqQHIIqqI")
# Each thread has its own Zstandard contexts, because threads cannot share one and creating one is slow.
cdef object zstd_contexts = threading.local()
# The libraries are imported when they are first needed.
cdef object cramjam = None, zstandard = None, InvalidTag = None


@cython.final
cdef class BatchCodec:
    """The codec that compresses, encrypts and decodes the batches of one segment.

    Arguments:
        compression: one of `COMPRESSIONS`, for new batches. The attributes of an existing batch say how it is stored.
        data_key: 32 bytes, or None for a segment that is not encrypted.

    Raises ValueError if there is no such compression, or if the key has another length.
    """

    cdef readonly bint encodes  # whether new batches are compressed or encrypted
    cdef readonly bint encrypted
    cdef bytes stream
    cdef object partition
    cdef Cipher cipher
    cdef uint16_t codec

    def __init__(self, Uuid stream_id, partition, compression="none", data_key=None):
        global InvalidTag
        if compression not in COMPRESSIONS:
            raise ValueError(f"compression {compression!r} is not one of {', '.join(COMPRESSIONS)}")
        self.stream = stream_id.bytes
        self.partition = partition
        self.codec = COMPRESSIONS[compression]
        import_library(self.codec)  # now, so that the first batch does not block on it
        if data_key is not None:
            from cryptography.exceptions import InvalidTag
            from cryptography.hazmat.primitives.ciphers.aead import AESGCM

            if len(data_key) != 32:
                raise ValueError(f"a data key must have 32 bytes, not {len(data_key)}")
            self.cipher = AESGCM(data_key)
        self.encrypted = data_key is not None
        self.encodes = self.encrypted or self.codec != CODEC_NONE

    def __repr__(self):
        return f"<BatchCodec {list(COMPRESSIONS)[self.codec]}{', encrypted' if self.encrypted else ''}>"

    def encode(self, records, **header):
        """Compress and encrypt non-empty `records`. Return the new attributes of the batch, and its body.

        The keyword arguments are the fields of the batch header. Raises ValueError if `attributes` says that the batch
        is already encoded, or if the records are too long.
        """
        cdef batch_info info = header_fields(header, len(records))
        body = self.encode_view(memoryview(records), &info)
        return info.attributes, body

    def decode(self, body, *, raw_length, **header):
        """Decrypt and decompress a stored body, and return the records of the batch.

        The keyword arguments are the fields of the batch header. Raises ValueError with the reason if `encode` did not
        produce this body for these fields.
        """
        cdef batch_info info = header_fields(header, raw_length)
        return self.decode_view(memoryview(body), &info)

    cdef bytes encode_records(self, const uint8_t* records, batch_info* info):
        """Like `encode`, but updates the attributes in `info`."""
        return self.encode_view(PyMemoryView_FromMemory(<char*> records, info.raw_length, PyBUF_READ), info)

    cdef bytes decode_batch(self, const uint8_t* batch, const batch_info* info):
        """Like `decode`, for a batch with its header."""
        body = PyMemoryView_FromMemory(<char*> batch + BATCH_HEADER, info.length - BATCH_HEADER, PyBUF_READ)
        return self.decode_view(body, info)

    cdef bytes encode_view(self, body, batch_info* info):
        if info.attributes & BATCH_CODED:
            raise ValueError(f"a batch with attributes {info.attributes:#x} is encoded already")
        check_raw_length(info.raw_length)
        if self.codec != CODEC_NONE:
            packed = lz4_compress(body) if self.codec == CODEC_LZ4 else zstd_compress(body)
            if len(packed) < len(body):
                body = packed
                info.attributes |= self.codec
        if self.encrypted:
            info.attributes |= BATCH_ENCRYPTED
            nonce = os.urandom(NONCE_BYTES)
            body = nonce + self.cipher.encrypt(nonce, body, self.associated_data(info))
        return bytes(body)

    cdef bytes decode_view(self, body, const batch_info* info):
        cdef uint16_t codec = info.attributes & BATCH_CODEC
        check_raw_length(info.raw_length)
        if info.attributes & BATCH_ENCRYPTED:
            body = self.decrypt(body, info)
        elif self.encrypted:
            raise ValueError("the batch is not encrypted, as all batches of its segment must be")
        import_library(codec)
        if codec == CODEC_LZ4:
            body = lz4_decompress(body, info.raw_length)
        elif codec == CODEC_ZSTD:
            body = zstd_decompress(body, info.raw_length)
        elif codec != CODEC_NONE:
            raise ValueError(f"the batch is compressed with codec {codec}, which this version does not know")
        if len(body) != info.raw_length:
            raise ValueError(
                "the decoded batch has the wrong size: "
                f"its records have {len(body)} bytes, and its header declares {info.raw_length}"
            )
        return bytes(body)

    cdef decrypt(self, body, const batch_info* info):
        if not self.encrypted:
            raise ValueError("it is encrypted, and its segment has no data key")
        if len(body) < NONCE_BYTES + TAG_BYTES:
            raise ValueError(f"the batch is encrypted, and {len(body)} bytes are too few for a nonce and a tag")
        try:
            return self.cipher.decrypt(body[:NONCE_BYTES], body[NONCE_BYTES:], self.associated_data(info))
        except InvalidTag:
            raise ValueError(
                "the batch does not authenticate: it was altered or moved, or was encrypted with another key"
            ) from None

    cdef bytes associated_data(self, const batch_info* info):
        return ASSOCIATED_DATA.pack(
            self.stream, self.partition, info.base_offset, info.epoch, info.attributes, info.count, info.last_delta,
            info.base_timestamp, info.max_timestamp, info.raw_length,
        )


# Batches from other servers are never encrypted, so one codec decompresses them all.
cdef BatchCodec UNENCRYPTED = BatchCodec.__new__(BatchCodec)


cdef batch_info header_fields(dict header, int64_t raw_length) except *:
    cdef batch_info info
    check_raw_length(raw_length)
    memset(&info, 0, sizeof(info))
    info.raw_length = <uint32_t> raw_length
    info.attributes = header["attributes"]
    info.base_offset = header["base_offset"]
    info.epoch = header["epoch"]
    info.count = header["count"]
    info.last_delta = header["last_delta"]
    info.base_timestamp = header["base_timestamp"]
    info.max_timestamp = header["max_timestamp"]
    return info


cdef int check_raw_length(int64_t raw_length) except -1:
    if not 0 <= raw_length <= BATCH_MAX:
        raise ValueError(f"a batch cannot have {raw_length} bytes of records; the limit is {BATCH_MAX}")
    return 0


cdef int import_library(uint16_t codec) except -1:
    global cramjam, zstandard
    if codec == CODEC_LZ4 and cramjam is None:
        import cramjam
    elif codec == CODEC_ZSTD and zstandard is None:
        import zstandard
    return 0


cdef lz4_compress(records):
    return bytes(cramjam.lz4.compress_block(records, store_size=False))


cdef lz4_decompress(body, int64_t raw_length):
    if raw_length > LZ4_MAX_RATIO * len(body):
        raise ValueError(f"{len(body)} bytes of LZ4 cannot hold {raw_length} bytes of records")
    # The library returns the actual number of bytes only when it decompresses into our own buffer.
    records = bytearray(raw_length)
    try:
        length = cramjam.lz4.decompress_block_into(body, records)
    except cramjam.DecompressionError:
        raise ValueError(f"the batch body is not an LZ4 block of {raw_length} bytes") from None
    if length != raw_length:
        raise ValueError(f"the batch is an LZ4 block of {length} bytes, and its header declares {raw_length}")
    return records


cdef tuple zstd_pair():
    """Return the compressor and the decompressor of this thread."""
    cdef dict of_thread = zstd_contexts.__dict__
    if (pair := of_thread.get("pair")) is None:
        compressor = zstandard.ZstdCompressor(level=ZSTD_LEVEL, write_content_size=True)
        pair = of_thread["pair"] = compressor, zstandard.ZstdDecompressor()
    return pair


cdef zstd_compress(records):
    return (<ZstdCompressor> zstd_pair()[0]).compress(records)


cdef zstd_decompress(body, int64_t raw_length):
    try:
        # The library allocates as much memory as the frame declares, so check that size first.
        stated = zstandard.frame_content_size(body)
        if stated != raw_length:
            raise ValueError(
                "the batch is a Zstandard frame that does not declare its size"
                if stated < 0
                else f"the batch is a Zstandard frame of {stated} bytes, and its header declares {raw_length}"
            )
        return (<ZstdDecompressor> zstd_pair()[1]).decompress(body, allow_extra_data=False)
    except zstandard.ZstdError as error:
        raise ValueError(f"the batch body is not a Zstandard frame of {raw_length} bytes: {error}") from None
