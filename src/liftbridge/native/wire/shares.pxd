cdef class LaneShare:
    cdef readonly int64_t cost  # of its unanswered parts
    cdef readonly int64_t window
    cdef int64_t first_window
    cdef int64_t answered_cost  # since the last adjustment
    cdef bint was_active  # whether it has got an answer, or begun to wait for one, since the last adjustment
    cdef double idle_seconds
    cdef readonly bint is_silent
    cdef bint is_held  # whether its lane waits for room on the link to the leader
    cdef bint was_full  # whether a call had to wait since the last adjustment
    cdef uint64_t request  # the number of the last one that it has admitted
    cdef public object on_room  # set while calls wait for this share


cdef class ShareTable:
    cdef dict busy  # the shares that have a cost or an answer to account for, as keys
    cdef readonly int64_t cost
    cdef public int64_t max_cost
    cdef uint64_t request  # the number of the one that is being published

    # Return whether a share takes the messages of the current request. A request that has waited for its turn, or
    # belongs to a quiet call, `skips_window`.
    cdef inline bint admits(self, LaneShare share, bint skips_window) noexcept
    cpdef bint has_room(self, LaneShare share) noexcept
    cpdef int charge(self, LaneShare share, int64_t cost) except -1
    cdef int set_held(self, LaneShare share, bint is_held) except -1
    cpdef void record_answer(self, LaneShare share, int64_t cost) noexcept

    # Internal to this part:
    cdef inline bint has_memory(self, LaneShare share) noexcept
