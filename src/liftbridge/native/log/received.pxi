# Batches from another server, for `append_whole_batches`.
#
# Invariant: the constructor of `ReceivedBatches` validates all batches and their order, so later code need not.

cdef extern from "native/shared/no_ack.h" nogil:
    ctypedef struct fingerprint:
        pass

    fingerprint* batch_fingerprints(const uint8_t* records, const batch_info* info, fingerprint* out)


cdef class ReceivedBatches:
    """The validated batches that `read_whole_batches` returned on another server.

    Arguments:
        first: the first offset of the range. Offsets between the batches belong to removed messages.

    Each item is a tuple of the first offset (including any gap before the batch), the offset after the batch, its
    leader epoch and its size. Raises ValueError if the batches are invalid.
    """

    cdef bytes payload
    cdef const uint8_t* data
    cdef batch_info* infos
    cdef size_t* positions
    cdef readonly size_t number
    cdef readonly int64_t first

    def __cinit__(self, bytes payload not None, int64_t first):
        cdef size_t length = len(payload), position = 0, room
        cdef const char* reason = NULL
        self.payload = payload
        self.data = <const uint8_t*> PyBytes_AS_STRING(payload)
        self.first = first
        room = length // BATCH_HEADER
        self.infos = <batch_info*>malloc((room + 1) * sizeof(batch_info))
        self.positions = <size_t*>malloc((room + 1) * sizeof(size_t))
        if self.infos == NULL or self.positions == NULL:
            raise MemoryError
        with nogil:
            while position < length and reason == NULL:
                reason = self._take(position, length - position)
                position += self.infos[self.number - 1].length
        if reason != NULL:
            raise ValueError(f"batch {self.number} of those received is not usable: {reason.decode()}")

    def __dealloc__(self):
        free(self.infos)
        free(self.positions)

    cdef const char* _take(self, size_t position, size_t left) noexcept nogil:
        """Check and add the batch at `position`. Returns what is wrong with it, or NULL."""
        cdef batch_info* info = &self.infos[self.number]
        cdef int64_t place = batch_next(info - 1) if self.number else self.first
        cdef uint64_t epoch = (info - 1).epoch if self.number else 0
        cdef const char* reason
        cdef uint32_t length = batch_length(self.data + position) if left >= BATCH_HEADER else 0
        self.positions[self.number] = position
        self.number += 1
        info.length = 0
        if length == 0 or length > left:
            return b"its length is impossible"
        reason = batch_check(self.data + position, length, info)
        if reason != NULL:
            return reason
        if info.attributes & BATCH_ENCRYPTED:
            return b"the batch is still encrypted with the sending log's key"
        if info.base_offset < place:
            return b"the batch does not follow the previous one: its base offset is too low"
        if info.epoch < epoch:
            return b"its leader epoch is older than that of the previous batch"
        return NULL

    cdef const uint8_t* at(self, size_t number) noexcept nogil:
        return self.data + self.positions[number]

    def __len__(self):
        return self.number

    def __iter__(self):
        return iter([self[number] for number in range(self.number)])

    def __getitem__(self, size_t number):
        if number >= self.number:
            raise IndexError(number)
        cdef batch_info* info = &self.infos[number]
        return (
            batch_next(info - 1) if number else self.first, batch_next(info), info.epoch, info.length,
        )

    def base_offset(self, size_t number):
        assert number < self.number
        return self.infos[number].base_offset

    def stored(self, size_t number, BatchCodec codec, int64_t earliest, int64_t latest):
        """Return batch `number`, re-encoded for a repaired segment.

        Arguments:
            codec: the codec of the segment. It encrypts the batch if the segment is encrypted.
            earliest, latest: the header timestamps (ns) of the previous and the next batch. This batch's header
                timestamps are clamped to that range.

        Raises ValueError if the body cannot be decompressed.
        """
        assert number < self.number and earliest <= latest
        cdef batch_info info = self.infos[number]
        cdef const uint8_t* received = self.at(number)
        cdef bytes body, batch
        info.base_timestamp = min(max(info.base_timestamp, earliest), latest)
        info.max_timestamp = min(max(info.max_timestamp, info.base_timestamp), latest)
        info.prev_crc = info.unsynced = 0
        body = PyBytes_FromStringAndSize(<char*> received + BATCH_HEADER, info.length - BATCH_HEADER)
        if codec is not None and codec.encrypted and not info.attributes & BATCH_CONTROL:
            if info.attributes & BATCH_CODEC:
                body = UNENCRYPTED.decode_batch(received, &info)
                info.attributes &= ~BATCH_CODEC
            body = codec.encode_records(<const uint8_t*> PyBytes_AS_STRING(body), &info)
        info.length = <uint32_t>(BATCH_HEADER + len(body))
        batch = PyBytes_FromStringAndSize(NULL, info.length)
        memcpy(PyBytes_AS_STRING(batch) + BATCH_HEADER, PyBytes_AS_STRING(body), len(body))
        batch_finish(<uint8_t*> PyBytes_AS_STRING(batch), &info)
        return batch

    def learn(self, DeduplicationState known not None, KeyTable keys, size_t first, size_t stop):
        """Load the batches `first` to `stop - 1` into the deduplication state, and into `keys`, if given."""
        cdef batch_info* info
        cdef bytes opened
        cdef const uint8_t* records
        cdef uint16_t kinds = BATCH_NUMBERS | (BATCH_IDS if known.window else 0)
        assert stop <= self.number
        for at in range(first, stop):
            info = &self.infos[at]
            record_removals(known, info)
            if keys is None and not info.attributes & kinds:
                continue
            records = self.at(at) + BATCH_HEADER
            if info.attributes & BATCH_CODEC:
                opened = UNENCRYPTED.decode_batch(self.at(at), info)
                records = <const uint8_t*> PyBytes_AS_STRING(opened)
            if keys is not None:
                keys_step(<key_table*> keys.table, records, info, KEYS_NOTE)
            if info.attributes & kinds:
                load_deduplication(known, records, info, kinds)

    def fingerprints(self, size_t first):
        """Return the offsets and hashes of the no-ack messages in the batches from number `first` on.

        Returns None if a record is invalid.
        """
        cdef bytes opened
        cdef const uint8_t* records
        cdef fingerprint* prints
        cdef fingerprint* end
        cdef size_t at, count = 0
        for at in range(first, self.number):
            count += self.infos[at].count
        prints = end = <fingerprint*> malloc((count + 1) * sizeof(fingerprint))
        if prints == NULL:
            raise MemoryError
        try:
            for at in range(first, self.number):
                records = self.at(at) + BATCH_HEADER
                if self.infos[at].attributes & BATCH_CODEC:
                    opened = UNENCRYPTED.decode_batch(self.at(at), &self.infos[at])
                    records = <const uint8_t*> PyBytes_AS_STRING(opened)
                with nogil:
                    end = batch_fingerprints(records, &self.infos[at], end)
                if end == NULL:
                    return None
            return PyBytes_FromStringAndSize(<char*> prints, (end - prints) * sizeof(fingerprint))
        finally:
            free(prints)

    def records(self, size_t number):
        assert number < self.number
        return self.infos[number].count

    def base_timestamp(self, size_t number):
        assert number < self.number
        return self.infos[number].base_timestamp


def gap_batches(int64_t first, int64_t next_offset, uint64_t epoch, int64_t timestamp):
    """Return the control batches for a gap between two offsets, as in `LogSegment.append_gap`."""
    cdef batch_info info
    cdef uint8_t batch[80]
    cdef list written = []
    while first < next_offset:
        memset(&info, 0, sizeof(info))
        info.attributes = BATCH_CONTROL
        info.length = BATCH_HEADER
        info.base_offset = first
        info.last_delta = <uint32_t>min(next_offset - first, <int64_t>UINT32_MAX)
        info.base_timestamp = info.max_timestamp = timestamp
        info.epoch = epoch
        batch_finish(batch, &info)
        written.append(PyBytes_FromStringAndSize(<char*> batch, BATCH_HEADER))
        first += info.last_delta
    return b"".join(written)
