# The messages of a call that wait for their acks. Included by _wire.pyx.

cdef struct SentMessage:
    size_t correlation  # position of its correlation id, counted from the first byte ever stored
    uint32_t length
    bint waits
    uint32_t stream     # the number of the stream in the call
    int partition
    bint by_key         # whether the server has chosen it
    size_t size         # of its envelope; 0 if it was stored directly, so that NATS cannot refuse it


cdef class Unacked:
    """Messages that wait for their acks, by number, with their correlation ids.

    The number is in the inbox for the ack, so finding a message does not depend on how many wait.
    """

    cdef SentMessage* messages
    cdef size_t head
    cdef size_t count
    cdef size_t capacity
    cdef uint64_t first      # number of messages[head]
    cdef Bytes correlations
    cdef size_t base         # of correlations.data[0]
    cdef size_t waiting

    def __cinit__(self):
        bytes_init(&self.correlations)

    def __dealloc__(self):
        bytes_free(&self.correlations)
        free(self.messages)

    cdef uint64_t following(self) noexcept:
        """The number of the next message."""
        return self.first + (self.count - self.head)

    cdef int add(self, const Request* request, size_t stream, size_t size) except -1:
        """Add the next message."""
        cdef SentMessage* grown
        cdef SentMessage* message
        cdef size_t capacity, gone
        if self.count == self.capacity:
            if self.head > self.capacity // 2:
                gone = self.messages[self.head].correlation - self.base
                memmove(self.messages, self.messages + self.head, (self.count - self.head) * sizeof(SentMessage))
                self.count -= self.head
                self.head = 0
                memmove(self.correlations.data, self.correlations.data + gone, self.correlations.length - gone)
                self.correlations.length -= gone
                self.base += gone
            else:
                capacity = self.capacity * 2 if self.capacity else 8
                grown = <SentMessage*> realloc(self.messages, capacity * sizeof(SentMessage))
                if grown == NULL:
                    raise MemoryError
                self.messages = grown
                self.capacity = capacity
        if bytes_reserve(&self.correlations, request.correlation_length) < 0:
            raise MemoryError
        message = &self.messages[self.count]
        message.correlation = self.base + self.correlations.length
        message.length = <uint32_t> request.correlation_length
        message.waits = True
        message.stream = <uint32_t> stream
        message.partition = <int> request.partition
        message.by_key = request.by_key
        message.size = size
        put(&self.correlations, request.correlation, request.correlation_length)
        self.count += 1
        self.waiting += 1
        return 0

    cdef SentMessage* find(self, uint64_t number) noexcept nogil:
        """Return a message that waits for its ack, or NULL."""
        cdef SentMessage* message
        if number < self.first or number - self.first >= self.count - self.head:
            return NULL
        message = &self.messages[self.head + (number - self.first)]
        return message if message.waits else NULL

    cdef bint take(self, uint64_t number) noexcept nogil:
        """An ack has arrived. Returns whether its message was waiting."""
        cdef SentMessage* message = self.find(number)
        if message == NULL:
            return False
        message.waits = False
        self.waiting -= 1
        while self.head < self.count and not self.messages[self.head].waits:
            self.head += 1
            self.first += 1
        if self.head == self.count:
            self.forget()
        return True

    cdef void forget(self) noexcept nogil:
        """Remove all messages."""
        self.first += self.count - self.head
        self.head = self.count = self.waiting = 0
        self.base += self.correlations.length
        bytes_clear(&self.correlations)

    cdef const uint8_t* correlation(self, SentMessage* message) noexcept nogil:
        return self.correlations.data + (message.correlation - self.base)
