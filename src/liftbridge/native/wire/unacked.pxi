# Tracks the messages of a publish call that are waiting for their acks.
#
# Uses: bytes, request, batches

cdef class UnackedMessages:
    """The unacked messages of a publish call, indexed by message number, with their correlation ids.

    The ack inbox contains the message number, so a lookup takes constant time.
    """

    def __cinit__(self):
        bytes_init(&self.correlations)

    def __dealloc__(self):
        bytes_free(&self.correlations)
        free(self.messages)

    cdef uint64_t next_number(self) noexcept:
        return self.first + (self.count - self.head)

    cdef int add(self, const DecodedRequest* request, void* part, PendingBatch batch) except -1:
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
        message.by_key = request.by_key
        message.part = part
        message.batch = NULL
        if batch is not None:
            message.batch = <void*> batch
            message.index = batch.submitted
        put(&self.correlations, request.correlation, request.correlation_length)
        self.count += 1
        self.waiting += 1
        return 0

    cdef SentMessage* find(self, uint64_t number) noexcept nogil:
        cdef SentMessage* message
        if number < self.first or number - self.first >= self.count - self.head:
            return NULL
        message = &self.messages[self.head + (number - self.first)]
        return message if message.waits else NULL

    cdef bint take(self, uint64_t number) noexcept nogil:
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
        self.first += self.count - self.head
        self.head = self.count = self.waiting = 0
        self.base += self.correlations.length
        bytes_clear(&self.correlations)
        if self.capacity * sizeof(SentMessage) > IDLE_BUFFER_BYTES:
            free(self.messages)
            self.messages = NULL
            self.capacity = 0

    cdef const uint8_t* correlation(self, SentMessage* message) noexcept nogil:
        return self.correlations.data + (message.correlation - self.base)
