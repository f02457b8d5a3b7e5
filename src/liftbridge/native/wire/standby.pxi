# Holds the messages that a replica has heard on NATS, and matches them with the records of its log.
#
# Nobody will retry a *no-ack* message for this stream: its publisher waits for no ack, or for that of another stream.
# All other messages are *awaited*. The leader marks the records of no-ack messages, and each such record cancels the
# oldest equal message, or the next one to arrive. What stays unmatched is what the log lacks.
# core/replication/standby.py decides when that is certain, and what to forget.
#
# A new leader also matches its messages with another server's copies. Awaited ones are equal only if their ack inboxes
# are, which records lack, so they are identified by the whole delivery. Settings and other streams can change the kind
# of a message between its two copies, and `take_match` therefore looks for both identities. A record in the log never
# cancels an awaited message; the takeover waits for the messages in flight instead (intake/takeover.py).
#
# A message is *doubtful* if an equal one may be stored although no record has cancelled it, because listening began in
# the middle of the traffic. Doubt passes to each equal message that arrives while a doubtful one is unmatched.
#
# Invariants:
# - The table has exactly the unmatched entries. It keeps equal ones in the order of their arrival.
# - A matched message stays until its record is committed, so that a truncation can undo the match.
# - All buffers of a server together stay within the limit of their `StandbyMemory`.
#
# Uses: bytes, envelope, incoming

cdef int64_t NO_RECORD = 0x7FFFFFFFFFFFFFFF  # the offset of an unmatched message
cdef enum:
    SETTLED = -1  # the offset of an entry that only waits to be freed
    ENTRY_OVERHEAD = 200  # an entry, its padding, and up to four slots
    MAX_BLOCK_BYTES = 16384
    PREFETCH_DISTANCE = 8  # in records; a busy table is larger than the processor's caches
    NUMBER_BYTES = 16
    MAX_COMPARED = 1024  # limits the work for an awaited message that has the content of many no-ack ones
    MIN_SLOTS = 8
    KEPT_SLOTS = 4096  # a larger table shrinks when it is nearly empty


cdef int put_delivery(ByteBuffer* b, const Delivery* delivery) except -1 nogil:
    if bytes_reserve(b, delivery.subject_length + delivery.reply_length + delivery.size + 64) < 0:
        return out_of_memory()
    if delivery.header_size:
        put_byte(b, c'H')
    put(b, b"MSG ", 4)
    put(b, delivery.subject, delivery.subject_length)
    put(b, b" 1 ", 3)
    if delivery.reply_length:
        put(b, delivery.reply, delivery.reply_length)
        put_byte(b, c' ')
    if delivery.header_size:
        put_decimal(b, delivery.header_size)
        put_byte(b, c' ')
    put_decimal(b, delivery.size)
    put(b, b"\r\n", 2)
    put(b, delivery.data, delivery.size)
    put(b, b"\r\n", 2)
    return 0


cdef bytes encode_delivery(const Delivery* delivery):
    cdef ByteBuffer out
    bytes_init(&out)
    try:
        put_delivery(&out, delivery)
        return bytes_take(&out)
    finally:
        bytes_free(&out)


cdef inline Delivery delivery_of(const StandbyEntry* entry) noexcept nogil:
    cdef const uint8_t* subject = <const uint8_t*> (entry + 1)
    cdef const uint8_t* reply = subject + entry.subject_length
    return Delivery(
        subject, entry.subject_length, reply, entry.reply_length, reply + entry.reply_length, entry.header_size,
        entry.size,
    )


cdef uint64_t hash_delivery(const Delivery* delivery, const IdFields* ids) noexcept nogil:
    cdef uint64_t hash = xxh64(delivery.subject, delivery.subject_length)
    hash = hash * 31 + xxh64(delivery.reply, delivery.reply_length)
    hash = hash * 31 + xxh64(delivery.data + delivery.header_size, delivery.size - delivery.header_size)
    return hash * 31 + fields_hash(ids.headers, ids.headers + ids.length)


cdef inline size_t padded_size(size_t length) noexcept nogil:
    return (sizeof(StandbyEntry) + length + 7) & ~(<size_t> 7)


cdef inline size_t abandoned_room(const EntryList* entries, size_t length) noexcept nogil:
    return entries.room_size if padded_size(length) > entries.room_size else 0


cdef inline bint is_unmatched(const StandbyEntry* entry) noexcept nogil:
    return entry.offset != SETTLED if entry.is_record else entry.offset == NO_RECORD


cdef int64_t find_original(DeduplicationState known, const StandbyEntry* entry) noexcept:
    """Return the offset of the record with the id or the producer number of a message, or a negative value."""
    cdef const uint8_t* headers = delivery_of(entry).data + entry.size
    cdef const uint8_t* key = headers + entry.encoded_length
    cdef int64_t offset = -1
    cdef uint64_t[2] number
    if entry.encoded_length and known.window:
        offset = known.find(headers, entry.encoded_length, key, entry.key_length, entry.timestamp)
    if offset < 0 and entry.is_numbered:
        memcpy(number, key + entry.key_length, NUMBER_BYTES)
        offset = known.find_number(number[0], number[1])
    return offset


@cython.final
cdef class StandbyMemory:
    """The bytes that all buffers of a server may use."""

    def __init__(self, size_t limit):
        self.limit = limit


@cython.final
@cython.no_gc_clear
cdef class StandbyBuffer:
    """The messages of one partition that may still have to be stored. A `PartitionSink` offers them.

    Attributes:
        position: how many entries were added. Methods take earlier values of it in place of times.
        evicted: how many entries were dropped for lack of memory. The oldest go first, so that keys get their newest
            values.
        size: the bytes in use.
        recovered: if it is a list, each message that is offered as a record adds its hash and its encoding.
    """

    def __cinit__(self, StandbyMemory memory not None):
        self.memory = memory
        self.scratch = BatchBuilder()
        self.resize(MIN_SLOTS)

    def __dealloc__(self):
        while self.size:
            self.remove_oldest(&self.messages if self.messages.oldest != NULL else &self.records)
        free(self.slots)

    def clear(self) -> None:
        """Forget everything, including the alignment."""
        while self.size:
            self.remove_oldest(&self.messages if self.messages.oldest != NULL else &self.records)
        self.resize(MIN_SLOTS)
        self.is_aligned = False
        self.evicted = 0

    # -- messages and records

    cdef bint offer(
        self, const Delivery* delivery, const IncomingMessage* message, const IdFields* ids, bint is_valid,
    ) except -1 nogil:
        cdef MessageIdentity identity
        identity.is_awaited = not (message.is_no_ack and is_valid)
        if identity.is_awaited and self.mode in (STANDBY_FOLLOW, STANDBY_HOLD_NO_ACK):
            return self.mode == STANDBY_FOLLOW
        identity.record_hash = self.hash_as_record(message, ids) if is_valid else 0
        prefetch(&self.slots[identity.record_hash & (self.capacity - 1)])
        identity.delivery_hash = hash_delivery(delivery, ids)
        if self.mode == STANDBY_RECORD:
            self.add_record(identity, self.record_offset)
            if self.recovered is not None:
                with gil:
                    self.recovered.append((identity.record_hash, encode_delivery(delivery)))
            return True
        return self.hear(delivery, identity, ids, message.timestamp)

    cdef uint64_t hash_as_record(self, const IncomingMessage* message, const IdFields* ids) except? 0 nogil:
        cdef const Envelope* envelope = &message.envelope
        cdef size_t start = self.scratch.length
        cdef uint64_t hash
        self.scratch.add(
            message.subject, message.subject_length, message.reply, message.reply_length,
            envelope.key, envelope.key_length, envelope.value if envelope.value_length else <const uint8_t*> b"",
            envelope.value_length, ids.headers, ids.length, 0, 0, 0, 0,
        )
        hash = record_hash(self.scratch.buf + start)
        self.scratch.clear()
        return hash

    cdef bint hear(
        self, const Delivery* delivery, MessageIdentity identity, const IdFields* ids, int64_t now,
    ) except -1 nogil:
        """Match or hold a message."""
        cdef StandbyEntry* entry = self.take_match(identity, find_record=True)
        cdef int64_t offset = NO_RECORD
        cdef size_t encoded = 0 if identity.is_awaited else ids.length + ids.key_length
        cdef bint is_numbered = not identity.is_awaited and ids.number[0] != 0
        cdef ByteBuffer content
        if entry != NULL:
            offset = entry.offset
            entry.offset = SETTLED
        if self.mode == STANDBY_LEAD:
            return offset != NO_RECORD
        if offset == NO_RECORD and not identity.is_awaited and ids.has_stored_number:
            return True  # it was sent again, and gets no second record
        content.length = 0
        content.capacity = delivery.subject_length + delivery.reply_length + delivery.size + encoded
        content.capacity += NUMBER_BYTES * is_numbered
        entry = self.append(&self.messages, identity, content.capacity)
        if entry == NULL:
            return True
        entry.subject_length = <uint32_t> delivery.subject_length
        entry.reply_length = <uint32_t> delivery.reply_length
        entry.header_size = <uint32_t> delivery.header_size
        entry.size = <uint32_t> delivery.size
        entry.timestamp = now
        entry.is_doubtful = not (identity.is_awaited or self.is_aligned)
        content.data = <uint8_t*> (entry + 1)
        put(&content, delivery.subject, delivery.subject_length)
        put(&content, delivery.reply, delivery.reply_length)
        put(&content, delivery.data, delivery.size)
        if encoded:
            entry.encoded_length = <uint32_t> ids.length
            entry.key_length = <uint32_t> ids.key_length
            put(&content, ids.headers, ids.length)
            put(&content, ids.key, ids.key_length)
        if is_numbered:
            entry.is_numbered = self.has_numbers = True
            put(&content, ids.number, NUMBER_BYTES)
        if offset == NO_RECORD:
            self.index(entry)
        entry.offset = offset
        return True

    def add_records(self, bytes fingerprints not None, int64_t end=NO_RECORD) -> None:
        """Match those records of `ReceivedBatches.fingerprints` whose offsets are below `end`."""
        cdef const char* data = PyBytes_AS_STRING(fingerprints)
        cdef size_t i, count = len(fingerprints) // sizeof(fingerprint)
        cdef fingerprint record
        cdef MessageIdentity identity
        for i in range(count):
            if i + PREFETCH_DISTANCE < count:
                memcpy(&record, data + (i + PREFETCH_DISTANCE) * sizeof(fingerprint), sizeof(fingerprint))
                prefetch(&self.slots[record.hash & (self.capacity - 1)])
            memcpy(&record, data + i * sizeof(fingerprint), sizeof(fingerprint))
            if record.offset < end:
                identity = MessageIdentity(record_hash=record.hash, delivery_hash=0, is_awaited=False)
                self.add_record(identity, record.offset)

    cdef int add_record(self, MessageIdentity identity, int64_t offset) except -1 nogil:
        cdef StandbyEntry* entry = self.take_match(identity, find_record=False)
        if entry == NULL:
            entry = self.append(&self.records, identity, 0)
            if entry == NULL:
                return 0
            entry.is_record = True
            self.index(entry)
        entry.offset = offset
        return 0

    cdef StandbyEntry* take_match(self, MessageIdentity identity, bint find_record) noexcept nogil:
        """Remove the oldest equal record or message from the table and return it, or return NULL."""
        cdef EqualEntries* slot
        if self.mode != STANDBY_FOLLOW:  # a follower has no awaited entries
            slot = self.slot_of(identity.delivery_hash)
            if slot.oldest != NULL and slot.oldest.is_record == find_record:
                return self.unindex(slot)
        slot = self.slot_of(identity.record_hash)
        if slot.oldest == NULL or slot.oldest.is_record != find_record:
            return NULL
        # These entries are no-ack ones, so an awaited message may match only its own copy among them.
        return self.unindex_delivery(slot, identity.delivery_hash) if identity.is_awaited else self.unindex(slot)

    # -- matching again

    def truncate(self, int64_t end) -> None:
        """Forget the records from offset `end` on, so that their messages are unmatched again."""
        self.rematch(self.unmatch(), 0, end)

    def align(self, uint64_t first_position, int64_t first_end, uint64_t position, int64_t end) -> None:
        """Match again, given two pairs of a position and an offset below which the messages before it are stored.

        The messages of all records from `first_end` on must have been heard, or be on their way.
        """
        cdef bytes records = self.unmatch()
        cdef StandbyEntry* entry = self.messages.oldest
        while entry != NULL:
            entry.is_doubtful = not entry.is_awaited
            entry = entry.newer
        self.forget_doubtful(first_position)
        self.rematch(records, first_end, end)
        self.forget_doubtful(position)
        self.rematch(records, end, NO_RECORD)
        self.is_aligned = True

    cdef bytes unmatch(self):
        """Remove the records of no-ack messages, and return them for `rematch`, equal ones in their order."""
        cdef bytearray encoded = bytearray()
        cdef KnownRecord record
        cdef StandbyEntry* entry
        cdef int kind
        memset(self.slots, 0, self.capacity * sizeof(EqualEntries))
        self.occupied = 0
        for kind in range(2):
            entry = self.records.oldest if kind else self.messages.oldest
            while entry != NULL:
                if not entry.is_awaited and SETTLED < entry.offset < NO_RECORD:
                    record.offset = entry.offset
                    record.identity = MessageIdentity(
                        record_hash=entry.hash, delivery_hash=entry.delivery_hash, is_awaited=False,
                    )
                    encoded += (<char*> &record)[:sizeof(KnownRecord)]
                    entry.offset = <int64_t> SETTLED if entry.is_record else NO_RECORD
                if is_unmatched(entry):
                    self.index(entry)
                entry = entry.newer
        return bytes(encoded)

    cdef int rematch(self, bytes records, int64_t first, int64_t end) except -1:
        """Match those records from `unmatch` whose offsets are from `first` to below `end`."""
        cdef KnownRecord record
        cdef size_t i, count = len(records) // sizeof(KnownRecord)
        for i in range(count):
            memcpy(&record, PyBytes_AS_STRING(records) + i * sizeof(KnownRecord), sizeof(KnownRecord))
            if first <= record.offset < end:
                self.add_record(record.identity, record.offset)
        return 0

    # -- forgetting

    def release(self, int64_t committed) -> None:
        """Free the oldest messages as far as their records are below `committed`."""
        while self.messages.oldest != NULL and self.messages.oldest.offset < committed:
            self.remove_oldest(&self.messages)
        while self.records.oldest != NULL and self.records.oldest.offset == SETTLED:
            self.remove_oldest(&self.records)

    def shrink(self) -> None:
        """Free what a burst has left behind."""
        if self.capacity > KEPT_SLOTS and self.occupied < self.capacity // 16:
            self.resize(self.capacity // 4)

    def forget_doubtful(self, uint64_t position) -> None:
        """Forget the unmatched doubtful messages before a position."""
        cdef StandbyEntry* entry = self.messages.oldest
        while entry != NULL and entry.position < position:
            if entry.is_doubtful:
                self.settle(entry)
            entry = entry.newer

    def forget_messages(self, uint64_t position):
        """Forget the unmatched messages before a position. Returns the times of the first and the last, or None."""
        cdef StandbyEntry* entry = self.messages.oldest
        cdef int64_t first = NO_RECORD, last = 0
        while entry != NULL and entry.position < position:
            if not entry.is_awaited and self.settle(entry):
                first = min(first, entry.timestamp)
                last = max(last, entry.timestamp)
            entry = entry.newer
        return None if first == NO_RECORD else (first, last)

    def forget_records(self, uint64_t position) -> int:
        """Stop waiting for the messages of the records before a position. Returns how many never came."""
        cdef size_t count = 0
        while self.records.oldest != NULL and self.records.oldest.position < position:
            count += is_unmatched(self.records.oldest)
            self.remove_oldest(&self.records)
        return count

    def forget_duplicates(self, DeduplicationState known not None, int64_t committed) -> None:
        """Forget the unmatched messages that have the id or the producer number of a record below `committed`."""
        cdef StandbyEntry* entry = self.messages.oldest if known.window or self.has_numbers else NULL
        while entry != NULL:
            if is_unmatched(entry) and 0 <= find_original(known, entry) < committed:
                self.settle(entry)
            entry = entry.newer

    # -- what the log lacks

    @property
    def has_doubts(self) -> bool:
        """Whether an unmatched message may be stored already."""
        cdef StandbyEntry* entry = self.messages.oldest
        while entry != NULL and not (entry.is_doubtful and is_unmatched(entry)):
            entry = entry.newer
        return entry != NULL

    def repeat_newest(self) -> None:
        """Unmatch the newest message of each subject that has an unmatched doubtful one. Storing that duplicate alone
        would leave its key with a stale value."""
        cdef StandbyEntry* entry = self.messages.oldest
        cdef dict newest = {}
        while entry != NULL:
            if (entry.is_doubtful and is_unmatched(entry)) or (newest and not entry.is_awaited):
                subject = delivery_of(entry).subject[:entry.subject_length]
                if entry.offset != SETTLED and (subject in newest or (entry.is_doubtful and is_unmatched(entry))):
                    newest[subject] = <size_t> entry
            entry = entry.newer
        for address in newest.values():
            entry = <StandbyEntry*> <size_t> address
            if not is_unmatched(entry) and self.slot_of(entry.hash).oldest == NULL:
                self.index(entry)
                entry.offset = NO_RECORD
                entry.is_doubtful = True

    def newest_match(self) -> int:
        """Return the position of the newest message that is matched with a record, or 0."""
        cdef StandbyEntry* entry = self.messages.oldest
        cdef uint64_t position = 0
        while entry != NULL:
            if SETTLED < entry.offset < NO_RECORD:
                position = entry.position
            entry = entry.newer
        return position

    def position_of(self, int64_t offset):
        """Return the position of the oldest no-ack message that is matched with a record at `offset`, or None."""
        cdef StandbyEntry* entry = self.messages.oldest
        while entry != NULL and (entry.offset != offset or entry.is_awaited):
            entry = entry.newer
        return None if entry == NULL else entry.position

    def read(self, uint64_t first, uint64_t end, size_t max_bytes) -> tuple:
        """Return about `max_bytes` of the unmatched messages between two positions in the NATS protocol, and the
        position at which to continue."""
        cdef StandbyEntry* entry = self.messages.oldest
        cdef Delivery delivery
        cdef ByteBuffer out
        bytes_init(&out)
        try:
            while entry != NULL and entry.position < end and out.length < max_bytes:
                if entry.position >= first and is_unmatched(entry):
                    delivery = delivery_of(entry)
                    put_delivery(&out, &delivery)
                entry = entry.newer
            return bytes_take(&out) if out.length else b"", end if entry == NULL else min(end, entry.position)
        finally:
            bytes_free(&out)

    def take(self, uint64_t end, size_t max_bytes) -> bytes:
        """Remove the oldest messages before a position, and return the unmatched ones as `read` does."""
        taken, end = self.read(0, end, max_bytes)
        while self.messages.oldest != NULL and self.messages.oldest.position < end:
            self.remove_oldest(&self.messages)
        return taken

    def matches(self, uint64_t first) -> list:
        """Return the hash and the position of each no-ack message from a position on that is matched with a record."""
        cdef StandbyEntry* entry = self.messages.oldest
        cdef list matched = []
        while entry != NULL:
            if entry.position >= first and not entry.is_awaited and SETTLED < entry.offset < NO_RECORD:
                matched.append((entry.hash, entry.position))
            entry = entry.newer
        return matched

    def take_awaited(self, uint64_t end) -> list:
        """Give up the unmatched awaited messages before a position. Returns each with its position, encoded."""
        cdef StandbyEntry* entry = self.messages.oldest
        cdef Delivery delivery
        cdef list taken = []
        while entry != NULL and entry.position < end:
            if entry.is_awaited and self.settle(entry):
                delivery = delivery_of(entry)
                taken.append((entry.position, encode_delivery(&delivery)))
            entry = entry.newer
        return taken

    # -- memory

    cdef StandbyEntry* append(self, EntryList* entries, MessageIdentity identity, size_t length) except? NULL nogil:
        """Add a settled entry with room for `length` bytes. Returns NULL if other buffers have all the memory."""
        cdef StandbyEntry* entry
        while not self.has_room(ENTRY_OVERHEAD + length + abandoned_room(entries, length)):
            self.evicted += 1
            if not self.size:
                return NULL
            self.remove_oldest(&self.messages if self.messages.oldest != NULL else &self.records)
        entry = self.allocate(entries, length)
        entry.hash = identity.delivery_hash if identity.is_awaited else identity.record_hash
        entry.delivery_hash = identity.delivery_hash
        entry.is_awaited = identity.is_awaited
        entry.position = self.position
        entry.offset = SETTLED
        if entries.oldest == NULL:
            entries.oldest = entry
        else:
            entries.newest.newer = entry
        entries.newest = entry
        self.position += 1
        self.memory.users += self.size == 0
        self.memory.used += ENTRY_OVERHEAD + length + entry.abandoned
        self.size += ENTRY_OVERHEAD + length + entry.abandoned
        return entry

    cdef StandbyEntry* allocate(self, EntryList* entries, size_t length) except NULL nogil:
        """Return a zeroed entry. Blocks grow with the buffer, so that a small one wastes no memory."""
        cdef size_t size = padded_size(length), abandoned = abandoned_room(entries, length), block_size
        cdef bint begins_block = size > entries.room_size
        cdef StandbyEntry* entry = <StandbyEntry*> entries.room
        if begins_block:
            block_size = min(self.size // 32, <size_t> MAX_BLOCK_BYTES)
            block_size = max(block_size // size, <size_t> 1) * size
            if (entry := <StandbyEntry*> malloc(block_size)) == NULL:
                out_of_memory()
            entries.room_size = block_size
        if entries.oldest == NULL:
            entries.oldest_block = entry
        entries.room = <uint8_t*> entry + size
        entries.room_size -= size
        memset(entry, 0, sizeof(StandbyEntry))
        entry.begins_block = begins_block
        entry.abandoned = abandoned
        return entry

    cdef inline bint has_room(self, size_t size) noexcept nogil:
        """The last eighth of the memory is for small buffers, so that one flood does not make all others overflow."""
        cdef size_t reserve = self.memory.limit // 8, used = self.memory.used + size
        return used <= self.memory.limit - reserve or (
            used <= self.memory.limit and self.size + size <= reserve // (self.memory.users + 1)
        )

    cdef void remove_oldest(self, EntryList* entries) noexcept nogil:
        cdef StandbyEntry* entry = entries.oldest
        cdef size_t size = <size_t> ENTRY_OVERHEAD + entry.subject_length + entry.reply_length + entry.size
        size += entry.encoded_length + entry.key_length + NUMBER_BYTES * entry.is_numbered + entry.abandoned
        self.settle(entry)
        entries.oldest = entry.newer
        if entries.oldest == NULL or entries.oldest.begins_block:
            free(entries.oldest_block)
            entries.oldest_block = entries.oldest
        if entries.oldest == NULL:
            entries.room_size = 0
        self.size -= size
        self.memory.used -= size
        self.memory.users -= self.size == 0

    # -- the table of unmatched entries, with linear probing

    cdef inline EqualEntries* slot_of(self, uint64_t hash) noexcept nogil:
        cdef size_t at = hash & (self.capacity - 1)
        while self.slots[at].oldest != NULL and self.slots[at].hash != hash:
            at = (at + 1) & (self.capacity - 1)
        return &self.slots[at]

    cdef int resize(self, size_t capacity) except -1 nogil:
        cdef EqualEntries* before = self.slots
        cdef EqualEntries* slots = <EqualEntries*> calloc(capacity, sizeof(EqualEntries))
        cdef size_t at, count = self.capacity
        if slots == NULL:
            return out_of_memory()
        self.slots = slots
        self.capacity = capacity
        for at in range(count):
            if before[at].oldest != NULL:
                self.slot_of(before[at].hash)[0] = before[at]
        free(before)
        return 0

    cdef int index(self, StandbyEntry* entry) except -1 nogil:
        cdef EqualEntries* slot
        if self.occupied * 2 >= self.capacity:
            self.resize(self.capacity * 2)
        slot = self.slot_of(entry.hash)
        if slot.oldest == NULL:
            slot.hash = entry.hash
            slot.oldest = entry
            self.occupied += 1
        else:
            entry.is_doubtful |= slot.newest.is_doubtful
            slot.newest.next_equal = entry
        slot.newest = entry
        entry.next_equal = NULL
        return 0

    cdef StandbyEntry* unindex(self, EqualEntries* slot) noexcept nogil:
        """Remove and return the oldest entry of a slot. If that empties the slot, later ones move up."""
        cdef StandbyEntry* entry = slot.oldest
        cdef size_t mask = self.capacity - 1, hole = slot - self.slots, at = (hole + 1) & mask
        slot.oldest = entry.next_equal
        if slot.oldest != NULL:
            return entry
        self.occupied -= 1
        while self.slots[at].oldest != NULL:
            if (at - self.slots[at].hash) & mask >= (at - hole) & mask:
                self.slots[hole] = self.slots[at]
                self.slots[at].oldest = NULL
                hole = at
            at = (at + 1) & mask
        return entry

    cdef StandbyEntry* unindex_delivery(self, EqualEntries* slot, uint64_t delivery_hash) noexcept nogil:
        """Remove and return the oldest entry of a slot that has this delivery hash, or return NULL."""
        cdef StandbyEntry* previous = slot.oldest
        cdef StandbyEntry* entry
        cdef int _
        if previous.delivery_hash == delivery_hash:
            return self.unindex(slot)
        for _ in range(MAX_COMPARED):
            entry = previous.next_equal
            if entry == NULL:
                break
            if entry.delivery_hash == delivery_hash:
                previous.next_equal = entry.next_equal
                if slot.newest == entry:
                    slot.newest = previous
                return entry
            previous = entry
        return NULL

    cdef bint settle(self, StandbyEntry* entry) noexcept nogil:
        """Give up an unmatched entry unless an older equal one remains, and return whether that was done."""
        cdef EqualEntries* slot
        if not is_unmatched(entry):
            return False
        slot = self.slot_of(entry.hash)
        if slot.oldest != entry:
            return False
        self.unindex(slot).offset = SETTLED
        return True
