cdef enum:
    MAX_QUOTAS = 3  # of one call


cdef class QuotaMeter:
    cdef tuple quotas
    cdef str client
    cdef object clock
    cdef double now  # of the current batch, if `timed`
    cdef bint timed
    cdef unsigned paid  # one bit for each quota that has already been charged for the next message
    cdef int64_t slice_left[MAX_QUOTAS]  # the tokens that this batch may still take without queueing
    cdef tuple due

    # Charge a message to all quotas. Returns False, and charges nothing, if one of them is exhausted.
    cdef bint charge(self, str stream, int64_t size, int64_t count) except -1
    cdef void end_batch(self) noexcept
