cdef class NatsPacerBase:
    cdef public bint is_active  # whether publishes have to wait for the turn of their stream
    cdef size_t unmarked  # the bytes that were written since the last call of `mark`

    # Count publishes that were written to the connection without waiting for a turn.
    cpdef int count_written(self, size_t size) except -1


cdef class WaitingCommands:
    cdef SendBuffer upstream
    cdef bytes commands
    cdef size_t sent
    cdef readonly size_t size
    cdef readonly bint is_finished


# Return the size of the complete PUB or HPUB command at `p`, and store the size of its payload.
cdef size_t publish_command_size(const uint8_t* p, const uint8_t* end, uint64_t* payload) noexcept
