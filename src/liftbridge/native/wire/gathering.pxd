cdef class BatchGatherer:
    cdef double commit_seconds
    cdef double distance  # the round trip to the followers, or 0 if they are near
    cdef size_t expected  # 0 if the next batch does not wait
    cdef double deadline
    cdef bint after_acks  # whether the previous batch has been acked
    cdef bint waits  # whether the current batch has waited for publishers
    cdef bint gathered  # whether a batch that has waited for all publishers is being committed
    cdef int skipped, backoff
    cdef uint64_t number
    cdef double interval  # the moving average of the differences of `number`

    cpdef void measured(self, double seconds) noexcept
    cpdef void set_round_trip(self, double seconds) noexcept
    cpdef void record_batch_number(self, uint64_t number) noexcept
    cpdef void appended(self, size_t count, size_t unacked, double now) noexcept
    cpdef void acked(self, size_t publishers, double now) noexcept
    cpdef bint keeps_one_in_flight(self) noexcept
    cpdef double delay(self, size_t count, double now) noexcept

    # Internal to this part:
    cdef void back_off(self) noexcept
