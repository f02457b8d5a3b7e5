cdef const char* REFUSED_HEADERS
cdef const char* UNCHECKED_OFFSET  # why a stream without `check_offsets` refuses an expected offset

cdef bint is_in_doubt(const Refusal* refusal) noexcept nogil

cdef class MessageChecker:
    cdef PendingRecords records
    cdef size_t max_message_bytes
    cdef public bint check_offsets
    cdef public bint readonly
    cdef bint is_queueing  # see `PartitionSink.queueing`
    cdef KeyTable keys  # this and the next two: see `PartitionSink.set_keyed`
    cdef bint tombstones
    cdef bint has_subject_keys
    cdef tuple cause  # the value of `refusal`
    cdef Refusal closed  # its encoded form
    cdef bytes closed_reason, closed_text  # they own the strings of `closed`
    cdef bint has_failed_write  # whether `closed` is the error of a write, and none has succeeded since

    cdef inline Refusal validate(self, IncomingMessage* message) noexcept nogil
    cdef inline const Refusal* check_number(self, IncomingMessage* message, int64_t place) noexcept nogil
    cdef inline void check_expectations(self, IncomingMessage* message) noexcept nogil
    cdef bint is_newest_expected(self, const IncomingMessage* message, int64_t* newest) except -1 nogil

    # Internal to this part:
    cdef Refusal validate_key(self, IncomingMessage* message) noexcept nogil
    cdef Refusal check_key(self, const IncomingMessage* message) noexcept nogil
    cdef int check_conditions(self, PublishConditions* conditions, int64_t offset) noexcept nogil
