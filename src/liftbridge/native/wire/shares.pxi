# Limits what each lane has in flight, so that a slow or failing partition delays only the calls that publish to it.
#
# A lane's share has three limits:
# - Its window is what its leader acks within TARGET_DELAY at the current rate, so under overload a message waits about
#   that long. A lane that gets no answers has no rate, and is limited only by memory.
# - It has no room while its lane waits for a narrow link to the leader. What it admitted then would only wait in the
#   lane, ahead of the messages of quiet calls.
# - It may hold as much memory as all lanes together leave free. However many lanes fail, some is left for the others.
#
# Further requests stay unread, and flow control slows their clients down. broker/publishing/admission.py lets the
# waiting calls take turns.
#
# Invariant: a share admits all messages of a request or none, so it exceeds a limit by at most one request.
#
# Uses: nothing

cdef enum:
    # The first windows of all lanes of a stream together. Under load, a window can shrink to a quarter of that.
    FIRST_WINDOW = 4194304
    MIN_FIRST_WINDOW = 32768
    MIN_SHARE_MEMORY = 65536

cdef double TARGET_DELAY_SECONDS = 0.25
# Acks can take longer than the target without any overload, for example between regions. A window therefore shrinks
# below its first size only as far as necessary to keep the delay below this limit.
cdef double MAX_DELAY_SECONDS = 2.0
cdef double SILENCE_SECONDS = 1.0

TARGET_DELAY = TARGET_DELAY_SECONDS


@cython.final
cdef class LaneShare:
    """What one lane of a stream with `partitions` partitions has in flight, and may have."""

    def __init__(self, int partitions):
        self.window = self.first_window = max(FIRST_WINDOW // partitions, <int> MIN_FIRST_WINDOW)


@cython.final
cdef class ShareTable:
    """The shares of all lanes of a server. `max_cost` is their memory."""

    def __init__(self):
        self.busy = {}
        self.max_cost = <int64_t> 1 << 60

    cdef inline bint admits(self, LaneShare share, bint skips_window) noexcept:
        if share.request != self.request:
            if not (self.has_memory(share) if skips_window else share.on_room is None and self.has_room(share)):
                share.was_full = True
                return False
            share.request = self.request
        return True

    cpdef bint has_room(self, LaneShare share) noexcept:
        return ((share.cost < share.window and not share.is_held) or share.is_silent) and self.has_memory(share)

    cdef inline bint has_memory(self, LaneShare share) noexcept:
        return share.cost < max(self.max_cost - self.cost, <int64_t> MIN_SHARE_MEMORY)

    cpdef int charge(self, LaneShare share, int64_t cost) except -1:
        if not share.cost:
            self.busy[share] = None
            share.was_active = True
            share.is_silent = False
        share.cost += cost
        self.cost += cost
        if cost < 0 and share.on_room is not None and self.has_room(share):
            share.on_room()
        return 0

    cdef int set_held(self, LaneShare share, bint is_held) except -1:
        if share.is_held != is_held:
            share.is_held = is_held
            if share.on_room is not None and self.has_room(share):
                share.on_room()
        return 0

    cpdef void record_answer(self, LaneShare share, int64_t cost) noexcept:
        share.answered_cost += cost
        share.was_active = True
        share.is_silent = False

    def adjust(self, double seconds) -> None:
        """Adapt the windows to the rates since the last call, which was `seconds` ago."""
        cdef double rate
        cdef int64_t fitting, kept
        cdef LaneShare share
        for share in list(self.busy):
            rate = share.answered_cost / seconds
            fitting = <int64_t> max(rate * TARGET_DELAY_SECONDS, min(rate * MAX_DELAY_SECONDS, share.first_window))
            # A low rate says nothing about the capacity unless calls are waiting.
            kept = (share.window + fitting) // 2 if share.was_full or share.on_room is not None else share.window
            share.window = min(max(kept, fitting, share.first_window // 4), self.max_cost // 2)
            share.idle_seconds = 0 if share.was_active else share.idle_seconds + seconds
            share.is_silent = share.cost > 0 and share.idle_seconds >= SILENCE_SECONDS
            share.answered_cost = 0
            share.was_full = share.was_active = False
            if not share.cost:
                del self.busy[share]
            if share.on_room is not None and self.has_room(share):
                share.on_room()
