# Converts record batches to the client's `Message` objects, as `client/_subscribe/responses.py` does without C.

cdef extern from "native/table/message.h" nogil:
    enum:
        RECORD_BATCH_RECORDS_FIELD

    ctypedef struct header_t "header":
        slice_t name, value

    bint message_headers(const message*, buffer_t*)


cdef extern from "Python.h":
    void PyObject_GC_UnTrack(void*)


cdef inline bytes _to_bytes(slice_t data):
    return PyBytes_FromStringAndSize(<const char*> data.at, data.size)


cdef class _RepeatedText:
    """A field that usually has the same value in consecutive records, which then share its objects."""

    cdef bytes encoded
    cdef str text

    def __init__(self):
        self.encoded = b""
        self.text = ""

    cdef int update(self, slice_t data) except -1:
        if data.size != <size_t> len(self.encoded) or (data.size and memcmp(data.at, <char*> self.encoded, data.size)):
            self.encoded = _to_bytes(data)
            self.text = self.encoded.decode()
        return 0


cdef dict _place_of(slice_t encoded):
    cdef message record
    if not message_read(encoded, &record):
        raise ValueError("a record is malformed")
    return {"offset": record.offset, "timestamp": record.timestamp}


def outline_records(const uint8_t[::1] batch not None) -> tuple:
    """Return the number of records in a `RecordBatch`, and the places of the first and last. Raises ValueError."""
    cdef slice_t rest = _slice_of(batch)
    cdef slice_t first = slice_t(NULL, 0)
    cdef slice_t last = first
    cdef proto_field field
    cdef size_t count = 0
    while rest.size:
        if not proto_next(&rest, &field):
            raise ValueError("a record batch is malformed")
        if field.tag == RECORD_BATCH_RECORDS_FIELD << 3 | WIRE_BYTES:
            last = field.bytes
            if not count:
                first = last
            count += 1
    return count, _place_of(first), _place_of(last)


def decode_records(bytes batch not None, stream, partition, plain_type, continued_type) -> list:
    """Return the records of a `RecordBatch` as tuples of the two types. Raises ValueError if it is invalid."""
    cdef slice_t rest = _slice_of(batch)
    cdef proto_field field
    cdef message record
    cdef cbool failed = False
    cdef buffer_t entries = buffer_t(NULL, 0, 0, &failed)
    cdef size_t index
    cdef _RepeatedText subject = _RepeatedText()
    cdef _RepeatedText reply = _RepeatedText()
    cdef _RepeatedText name = _RepeatedText()
    cdef list messages = []
    new = tuple.__new__
    try:
        while rest.size:
            if not proto_next(&rest, &field):
                raise ValueError("a record batch is malformed")
            if field.tag != RECORD_BATCH_RECORDS_FIELD << 3 | WIRE_BYTES:
                continue
            if not message_read(field.bytes, &record) or not message_headers(&record, &entries):
                raise ValueError("a record is malformed")
            if failed:
                raise MemoryError
            subject.update(record.subject)
            reply.update(record.reply)
            headers = {"subject": subject.encoded, "reply": reply.encoded}
            for index in range(entries.size // sizeof(header_t)):
                name.update((<header_t*> entries.data)[index].name)
                headers[name.text] = _to_bytes((<header_t*> entries.data)[index].value)
            fields = (
                record.offset, _to_bytes(record.key), _to_bytes(record.value), record.timestamp, stream, partition,
                subject.text, reply.text, headers,
            )
            created = new(continued_type if record.continued else plain_type, fields)
            # Numbers, strings and bytes form no cycles, and scanning a large batch would cost more than decoding it.
            PyObject_GC_UnTrack(<void*> created)
            messages.append(created)
    finally:
        free(entries.data)
    return messages
