# The C types with which per_message.py is compiled. What a program passes to `send` stays an object, so that a wrong
# argument raises the same error with and without compilation.

cimport cython

cdef double _NEVER
cdef Py_ssize_t _MAX_CACHED, _REQUEST_OVERHEAD, _MAX_BATCH_BYTES


cdef class PendingMessage:
    cdef public str correlation_id
    cdef public object frame, partition, sent, upload, on_result, _ack, _error, _event
    cdef public Py_ssize_t bytes, _index
    cdef public long long number
    cdef public double deadline, give_up
    cdef public bint refused, may_be_stored, seen, _is_done


cdef class FutureHandle:
    cdef readonly object _loop, _original


cpdef settle(PendingMessage message, ack, error, Py_ssize_t index)


@cython.final
cdef class FieldPrefixes:
    cdef object _tag
    cdef dict _cached

    cdef bytes of(self, size)


cdef FieldPrefixes _KEY, _VALUE, _CORRELATION_ID, _MESSAGE


@cython.final
cdef class MessageEncoder:
    cdef readonly dict heads
    cdef object _new_future, _head_of, _numbers
    cdef tuple _last_headers

    @cython.locals(correlation_id=str)
    cpdef PendingMessage message(self, value, key, headers, partition, expected)
    cdef _encode_headers(self, headers)


@cython.final
cdef class MessageIntake:
    cdef public object encode
    cdef public bint is_closed, stream_checks_offsets
    cdef readonly object staged
    cdef object _outbox, _partitions, _staging
    cdef MessageEncoder _encoder
    cdef double _max_in_flight, _max_bytes  # which may be infinite
    cdef bint _is_take_due
    cdef long long _bytes_staged, _bytes_taken

    @cython.locals(messages=cython.longlong, size=cython.longlong)
    cpdef bint is_full(self) except -1
    cdef PendingMessage _try_encode(self, value, key, headers, partition, expected)

    @cython.locals(future=PendingMessage)
    cpdef add(self, value, key, headers, partition, expected)
    cdef _account(self, messages, size)

    @cython.locals(future=PendingMessage)
    cpdef stage(self, wake_loop, value, key, headers, partition, expected)

    @cython.locals(message=PendingMessage, taken=list, size=cython.longlong)
    cpdef take_staged(self)


@cython.locals(message=PendingMessage, size=Py_ssize_t)
cpdef list take_unsent(unsent, Py_ssize_t total, Py_ssize_t largest)


@cython.locals(message=PendingMessage, group=list)
cpdef by_partition(list messages)


@cython.locals(message=PendingMessage)
cpdef number_messages(list messages, long long next_number, now)


@cython.locals(message=PendingMessage, batch=list, next_number=cython.longlong, size=Py_ssize_t)
cpdef list split_into_batches(list messages, Py_ssize_t max_messages)


@cython.locals(message=PendingMessage, size=Py_ssize_t)
cpdef batch_fields(name, list messages, list parts)


@cython.locals(message=PendingMessage)
cpdef start_timeouts(list messages, upload, double deadline, double give_up)


@cython.locals(message=PendingMessage)
cpdef put_in_flight(list messages, dict in_flight)


@cython.locals(message=PendingMessage, index=Py_ssize_t, size=Py_ssize_t, largest=Py_ssize_t)
cpdef tuple acknowledge(list batch, dict in_flight, acks, list offsets)
