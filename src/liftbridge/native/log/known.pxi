# Deduplication by message id (message_ids.h) and by producer number (producers.h).

cdef extern from "native/log/message_ids.h" nogil:
    ctypedef struct message_id:
        const uint8_t* data
        size_t length
        uint64_t scope

    ctypedef struct id_entry:
        uint64_t hash
        int64_t timestamp
        uint32_t crc

    ctypedef struct id_table:
        uint32_t count

    ctypedef struct known_ids:
        id_table table
        id_table erased
        int64_t window
        size_t max_bytes
        uint64_t dropped
        uint8_t* newest_text

    message_id id_find(const uint8_t* fields, const uint8_t* end)
    size_t id_memory(const id_table* table)
    void id_free(id_table* table)
    const id_entry* id_of_offset(const id_table* table, int64_t offset)
    int id_add(id_table* table, uint64_t hash, uint32_t crc, int64_t offset, int64_t timestamp)
    int64_t ids_find(const known_ids* ids, const message_id* message, int64_t now)
    int ids_precede(const known_ids* ids, const message_id* message, int64_t offset)
    message_id ids_newest(const known_ids* ids, int64_t offset)
    void ids_truncate(known_ids* ids, int64_t offset)
    void ids_purge(known_ids* ids, int64_t offset)
    void ids_expire(known_ids* ids, int64_t now)
    int ids_merge(known_ids* ids, const id_table* other)

cdef extern from "native/log/producers.h" nogil:
    ctypedef struct known_producers:
        uint32_t count
        int64_t complete_since
        int64_t end
        int64_t removed_end
        int64_t removed_until
        int64_t saved_end

    uint64_t PLACE_NUMBER(uint64_t place)
    uint64_t PLACE_UNACKED(uint64_t place)
    uint64_t producers_next(const known_producers* table, uint64_t producer)
    int64_t producers_find(const known_producers* table, uint64_t producer, uint64_t number)
    void producers_pass(known_producers* table, uint64_t producer, uint64_t number, uint64_t unacked, int64_t now)
    void producers_truncate(known_producers* table, int64_t offset)
    void producers_complete_since(known_producers* table, int64_t since)
    bint producers_rule_out(const known_producers* table, uint64_t producer, int64_t sent)
    void producers_removed(known_producers* table, int64_t end, int64_t until)
    void producers_stored_by(known_producers* table, int64_t offset, int64_t timestamp)
    void producers_clear(known_producers* table)
    size_t producers_memory(const known_producers* table)
    int64_t producers_idle(known_producers* table, int64_t now)
    void producers_forget_idle(known_producers* table, int64_t now, int64_t idle)

cdef extern from "native/log/saved_producers.h" nogil:
    size_t producers_save(const known_producers* table, uint8_t* out)
    int producers_load(known_producers* table, const uint8_t* data, size_t size, int64_t since)

cdef extern from "native/log/known_messages.h" nogil:
    const char* known_learn(
        known_ids* ids, known_producers* producers, const uint8_t* records, const batch_info* info
    )


cdef message_id scoped_id(const uint8_t* headers, size_t length, const uint8_t* key, size_t key_length) noexcept nogil:
    cdef message_id known_id = id_find(headers, headers + length)
    if known_id.length and key_length:
        known_id.scope = c_xxh64(key, key_length)
    return known_id


cdef class DeduplicationState:
    """The state with which a partition leader recognises resent messages.

    It holds the ids of the messages stored within a time window, and the numbers of each producer's newest messages.

    Only one thread may use it at a time: the event loop's, or the one that opens or truncates the log.
    """

    def __cinit__(self):
        self.ids = calloc(1, sizeof(known_ids))
        self.producers = calloc(1, sizeof(known_producers))
        if self.ids == NULL or self.producers == NULL:
            raise MemoryError

    def __dealloc__(self):
        if self.ids != NULL:
            id_free(&(<known_ids*> self.ids).table)
            id_free(&(<known_ids*> self.ids).erased)
            free((<known_ids*> self.ids).newest_text)
            free(self.ids)
        if self.producers != NULL:
            producers_clear(<known_producers*> self.producers)
            free(self.producers)

    def __len__(self):
        return (<known_ids*> self.ids).table.count

    def configure(self, int64_t window, size_t max_bytes):
        """Set the deduplication window in ns and the maximum size of the id table. A window of 0 forgets all ids."""
        cdef known_ids* ids = <known_ids*> self.ids
        self.window = ids.window = window
        ids.max_bytes = max_bytes
        if window == 0:
            id_free(&ids.table)
            ids_truncate(ids, 0)

    @property
    def size(self) -> int:
        """The size of the id table in bytes."""
        return id_memory(&(<known_ids*> self.ids).table)

    @property
    def dropped(self) -> int:
        """How many ids were forgotten before their window ended, because the table was full."""
        return (<known_ids*> self.ids).dropped

    @property
    def producers_count(self) -> int:
        """How many producers are known."""
        return (<known_producers*> self.producers).count

    @property
    def producers_size(self) -> int:
        """The size of the producer table in bytes."""
        return producers_memory(<known_producers*> self.producers)

    def longest_idle(self, int64_t now) -> int:
        """Return for how long the oldest producer has been idle (ns). Call it regularly, with a monotonic time."""
        return producers_idle(<known_producers*> self.producers, now)

    def forget_idle(self, int64_t now, int64_t idle):
        """Forget the producers that have been idle for at least `idle`, as in `longest_idle`."""
        producers_forget_idle(<known_producers*> self.producers, now, idle)

    @property
    def complete_since(self) -> int:
        """The time (ns) since which every producer that stored a message is known.

        Setting it drops the producers whose last message is older.
        """
        return (<known_producers*> self.producers).complete_since

    @complete_since.setter
    def complete_since(self, int64_t since):
        producers_complete_since(<known_producers*> self.producers, since)

    def record_removed(self, int64_t end, int64_t until):
        """Record that unseen messages below the offset `end`, stored by the time `until`, were removed."""
        producers_removed(<known_producers*> self.producers, end, until)

    def limit_removal_time(self, int64_t offset, int64_t timestamp):
        """Record that the messages below an offset were stored by this time."""
        producers_stored_by(<known_producers*> self.producers, offset, timestamp)

    @property
    def unsaved_removals_end(self) -> int:
        """The offset after the last unseen removed message, or 0 if a saved table has covered it."""
        cdef known_producers* table = <known_producers*> self.producers
        return table.removed_end if table.removed_end > table.saved_end else 0

    def save_producers(self) -> tuple:
        """Return the fields of `SavedProducers` from `complete_since` on."""
        cdef known_producers* table = <known_producers*> self.producers
        cdef bytes saved = PyBytes_FromStringAndSize(NULL, producers_save(table, NULL))
        producers_save(table, <uint8_t*> PyBytes_AS_STRING(saved))
        return table.complete_since, table.removed_end, table.removed_until, saved

    def load_producers(self, SavedProducers saved, int64_t since):
        """Fill the empty table with those `SavedProducers` that have a message from the time `since` on."""
        cdef known_producers* table = <known_producers*> self.producers
        cdef int64_t complete_since = max(table.complete_since, saved.complete_since)
        cdef bytes data = saved.table
        cdef const uint8_t* start = data
        cdef size_t size = len(data)
        cdef int status
        with nogil:
            status = producers_load(table, start, size, since)
        if status < 0:
            producers_clear(table)
            return
        table.complete_since = complete_since
        table.end = table.saved_end = saved.end
        table.removed_end = saved.removed_end
        table.removed_until = saved.removed_until

    def take_producers(self, DeduplicationState other not None):
        """Exchange the producer table for that of `other`."""
        self.producers, other.producers = other.producers, self.producers

    def next_number(self, uint64_t producer) -> int:
        """Return the number after the last one of a producer, or 0 if it is not known."""
        return producers_next(<known_producers*> self.producers, producer)

    def truncate(self, int64_t offset):
        """Forget the messages at and after `offset`, because the log is being truncated there."""
        ids_truncate(<known_ids*> self.ids, offset)
        producers_truncate(<known_producers*> self.producers, offset)

    def purge(self, int64_t offset):
        """Forget the ids of messages before an offset, which were purged and may be published again."""
        ids_purge(<known_ids*> self.ids, offset)

    def id_at(self, int64_t offset) -> tuple | None:
        """Return the offset, the timestamp and the two hashes of the id of a message, or None if it is not known."""
        cdef const id_entry* entry = id_of_offset(&(<known_ids*> self.ids).table, offset)
        return None if entry == NULL else (offset, entry.timestamp, entry.hash, entry.crc)

    def set_erased(self, entries):
        """Set the ids of erased messages, as `id_at` returns them and in the order of their offsets."""
        cdef id_table* erased = &(<known_ids*> self.ids).erased
        id_free(erased)
        for offset, timestamp, hash, crc in entries:
            if id_add(erased, hash, crc, offset, timestamp) < 0:
                raise MemoryError

    def merge_ids(self, DeduplicationState other not None, int64_t first, int64_t next_offset):
        """Add the ids that `other` has for the offsets in [`first`, `next_offset`). It forgets the rest."""
        other.purge(first)
        other.truncate(next_offset)
        if self.window and ids_merge(<known_ids*> self.ids, &(<known_ids*> other.ids).table) < 0:
            raise MemoryError

    def learn_ids(self, BatchBuilder builder not None, int64_t offset):
        """Record the message ids in a batch that is about to be appended at `offset`.

        The batch is flagged so that followers and later restarts load the ids too. If the
        append fails, call `truncate`.
        """
        if self.window and builder.count:
            self.learn(builder, BATCH_HEADER, builder.count, offset, True)

    def expire(self, int64_t now):
        """Forget the ids that are older than the deduplication window."""
        ids_expire(<known_ids*> self.ids, now)

    cdef int64_t find(
        self, const uint8_t* headers, size_t length, const uint8_t* key, size_t key_length, int64_t now,
    ) noexcept nogil:
        cdef message_id known_id = scoped_id(headers, length, key, key_length)
        return ids_find(<known_ids*> self.ids, &known_id, now) if known_id.length else NO_ID

    cdef bint precede(self, const uint8_t* data, size_t length, int64_t offset) noexcept nogil:
        cdef message_id candidate
        candidate.data = data
        candidate.length = length
        return ids_precede(<known_ids*> self.ids, &candidate, offset)

    cdef const uint8_t* newest(self, int64_t offset, size_t* length) noexcept nogil:
        cdef message_id known_id = ids_newest(<known_ids*> self.ids, offset)
        length[0] = known_id.length
        return known_id.data

    cdef void learn(self, BatchBuilder batch, size_t start, uint32_t count, int64_t base, bint has_ids) noexcept nogil:
        cdef batch_info info
        info.base_offset = base
        info.count = count
        info.raw_length = <uint32_t> (batch.length - start)
        if has_ids:
            batch.attributes |= BATCH_IDS
        if has_ids or batch.attributes & BATCH_NUMBERS:
            known_learn(
                <known_ids*> self.ids if has_ids else NULL, <known_producers*> self.producers, batch.buf + start, &info,
            )

    cdef int64_t find_number(self, uint64_t producer, uint64_t number) noexcept nogil:
        return producers_find(<known_producers*> self.producers, producer, number)

    cdef bint rules_out(self, uint64_t producer, int64_t sent) noexcept nogil:
        return producers_rule_out(<known_producers*> self.producers, producer, sent)

    cdef void pass_number(self, uint64_t producer, uint64_t place, int64_t now) noexcept nogil:
        producers_pass(<known_producers*> self.producers, producer, PLACE_NUMBER(place), PLACE_UNACKED(place), now)


cdef int forget_unappended(DeduplicationState known, int64_t next_offset) except -1:
    """Like `truncate`, but keep a saved table that the log has yet to catch up with."""
    cdef known_producers* table = <known_producers*> known.producers
    ids_truncate(<known_ids*> known.ids, next_offset)
    producers_truncate(table, max(next_offset, table.saved_end))
    return 0


cdef int record_removals(DeduplicationState known, const batch_info* info) except -1:
    """Record whether the newest batch of a log lacks records."""
    if info.count < batch_next(info) - info.base_offset:
        known.record_removed(batch_next(info), time.time_ns())
    elif info.count:
        producers_stored_by(<known_producers*> known.producers, info.base_offset, info.base_timestamp)
    return 0


cdef int load_deduplication(
    DeduplicationState known, const uint8_t* records, const batch_info* info, uint16_t kinds,
) except -1:
    """Record the ids and producer numbers of a checked batch, as selected by `kinds` (BATCH_IDS, BATCH_NUMBERS).

    Raises ValueError if the batch is invalid.
    """
    cdef const char* reason
    cdef known_ids* ids = <known_ids*> known.ids if info.attributes & kinds & BATCH_IDS else NULL
    cdef known_producers* producers = NULL
    if info.attributes & kinds & BATCH_NUMBERS and batch_next(info) > (<known_producers*> known.producers).saved_end:
        producers = <known_producers*> known.producers
    with nogil:
        reason = known_learn(ids, producers, records, info)
    if reason != NULL:
        raise ValueError(reason.decode())
    return 0
