# cython: language_level=3, boundscheck=False, wraparound=False, cdivision=True, initializedcheck=False
"""The C core for tables: converts gRPC messages to Apache Arrow columns, without an Arrow library.

Python makes one call for each chunk of data from a server or a backup. That call creates no Python object per message,
and releases the GIL.

* `PartitionScanCursor` selects the messages of a partition that lie in the table's range.
* `ArrowBatchBuilder` filters them, parses their JSON, and appends them to columns.
* `stream_capsule` offers the batches of columns to Polars, DuckDB and others.

`decode_records` uses the same parser to create the client's `Message` objects.

Invariants: the bounds of all input are checked before it is used. One thread at a time uses an object.
"""

from cpython.bytearray cimport PyByteArray_AS_STRING, PyByteArray_FromStringAndSize, PyByteArray_Resize
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from cpython.pycapsule cimport PyCapsule_GetPointer, PyCapsule_New
from cpython.ref cimport Py_INCREF, Py_XDECREF, PyObject
from libc.errno cimport EINTR, EIO, ENOMEM
from libc.stdint cimport INT64_MAX, INT64_MIN, UINT32_MAX, int32_t, int64_t, uint8_t, uint64_t
from libc.stdlib cimport calloc, free
from libc.string cimport memcmp, memcpy, memset, strdup

include "shared/filter_rules.pxi"

ctypedef object TableColumnSpec  # liftbridge.client.arrow.columns.TableColumnSpec
ctypedef object TableScan  # liftbridge.client.arrow.table.TableScan

cdef extern from "native/table/rows.h" nogil:
    ctypedef bint cbool "bool"

    enum:
        FRAME_PREFIX, WIRE_BYTES
        FROM_PARTITION, FROM_OFFSET, FROM_TIMESTAMP, FROM_SUBJECT, FROM_KEY, FROM_VALUE, FROM_HEADERS
        FROM_DOCUMENT, FROM_FIELD

    ctypedef enum column_kind:
        KIND_BOOL, KIND_INT32, KIND_INT, KIND_UINT, KIND_FLOAT, KIND_TIME, KIND_BYTES, KIND_TEXT, KIND_BASE64
        KIND_JSON, KIND_LIST, KIND_MAP, KIND_STRUCT, KIND_NUMBER, KIND_UNKNOWN, KIND_SKIPPED

    ctypedef struct slice_t "slice":
        const uint8_t* at
        size_t size

    ctypedef struct buffer_t "buffer":
        uint8_t* data
        size_t size
        size_t capacity
        cbool* failed

    ctypedef struct proto_field:
        uint64_t tag
        slice_t bytes

    ctypedef struct message:
        int64_t offset, timestamp
        slice_t key, value, subject, reply
        uint64_t skipped
        cbool continued

    ctypedef struct tally:
        int64_t count, partition, offset

    ctypedef struct column:
        column_kind kind
        int source
        cbool nullable
        const char* name
        slice_t field
        column* children
        size_t child_count
        int64_t length
        buffer_t validity, offsets, values
        tally misfits

    ctypedef struct table_rows:
        column root
        const filter_rules* filter
        cbool reads_headers, reads_fields, failed
        size_t size
        int32_t partition
        int64_t offset
        buffer_t headers, scratch
        tally no_objects, other_fields, untyped

    struct ArrowSchema:
        pass

    struct ArrowArray:
        pass

    struct ArrowArrayStream:
        int (*get_schema)(ArrowArrayStream*, ArrowSchema*) noexcept nogil
        int (*get_next)(ArrowArrayStream*, ArrowArray*) noexcept nogil
        const char* (*get_last_error)(ArrowArrayStream*) noexcept nogil
        void (*release)(ArrowArrayStream*) noexcept nogil
        void* private_data

    uint8_t* buffer_room(buffer_t*, size_t)
    void buffer_add(buffer_t*, const void*, size_t)
    bint proto_next(slice_t*, proto_field*)
    int frame_next(slice_t*, size_t, slice_t*)
    bint message_read(slice_t, message*)
    bint message_read_place(slice_t, message*)
    void column_free(column*)
    bint column_export_schema(const column*, ArrowSchema*)
    bint column_export(column*, ArrowArray*)
    int rows_next_message(table_rows*, slice_t*, message*)
    bint rows_add_frames(table_rows*, slice_t*, size_t)

_KINDS = {
    "bool": KIND_BOOL, "int32": KIND_INT32, "int": KIND_INT, "uint": KIND_UINT, "float": KIND_FLOAT,
    "datetime": KIND_TIME, "bytes": KIND_BYTES, "text": KIND_TEXT, "base64": KIND_BASE64, "json": KIND_JSON,
    "list": KIND_LIST, "map": KIND_MAP, "struct": KIND_STRUCT, "skipped": KIND_SKIPPED,
    "number": KIND_NUMBER, "unknown": KIND_UNKNOWN,
}
_JSON_KINDS = ("bool", "int", "uint", "float", "number", "datetime", "text", "json", "unknown", "list", "struct")
# The possible sources of a column, and the column kinds that each source allows.
_SOURCES = {
    "partition": (FROM_PARTITION, ("int32",)),
    "offset": (FROM_OFFSET, ("int",)),
    "timestamp": (FROM_TIMESTAMP, ("datetime",)),
    "subject": (FROM_SUBJECT, ("text",)),
    "key": (FROM_KEY, ("bytes", "text", "base64")),
    "value": (FROM_VALUE, ("bytes", "text", "base64")),
    "headers": (FROM_HEADERS, ("map", "json")),
    "document": (FROM_DOCUMENT, _JSON_KINDS),
    "field": (FROM_FIELD, (*_JSON_KINDS, "skipped")),
}


cdef inline slice_t _slice_of(const uint8_t[::1] data):
    cdef slice_t whole = slice_t(NULL, data.shape[0])
    if whole.size:
        whole.at = &data[0]
    return whole


cdef void* _zeros(size_t count, size_t size) except NULL:
    cdef void* memory = calloc(count + 1, size)
    if memory == NULL:
        raise MemoryError
    return memory


cdef object _counted(tally counted):
    return counted.count, counted.partition, counted.offset


cdef bint _may_be_nested(TableColumnSpec declared) except -1:
    return declared.source == "field" and declared.kind != "skipped"


cdef class ArrowBatchBuilder:
    """A builder of Arrow record batches, which adds one row per message.

    Arguments:
        columns: a `TableColumnSpec` for each column.
        only: the filter for messages; None lets all pass.
        batch_bytes: the approximate size at which a record batch is full.
    """

    cdef table_rows table
    cdef list kept  # the objects that `table` points to
    cdef FilterRules only
    cdef size_t batch_bytes

    def __cinit__(self, columns, FilterRules only=None, size_t batch_bytes=8 << 20):
        self.kept = []
        self.batch_bytes = max(batch_bytes, 1)
        self.table.headers.failed = self.table.scratch.failed = &self.table.failed
        self._prepare(&self.table.root, "", KIND_STRUCT, len(columns), False)
        for i in range(self.table.root.child_count):
            self._declare(&self.table.root.children[i], columns[i])
            self.table.reads_headers |= self.table.root.children[i].source == FROM_HEADERS
            self.table.reads_fields |= self.table.root.children[i].source == FROM_FIELD
        self.set_filter(only)

    def set_filter(self, FilterRules only):
        """Replace the message filter. None accepts all messages."""
        self.only = only
        self.table.filter = NULL if only is None else &only.rules

    def __dealloc__(self):
        column_free(&self.table.root)
        free(self.table.headers.data)
        free(self.table.scratch.data)

    cdef slice_t _keep(self, bytes data) except *:
        self.kept.append(data)
        return slice_t(<const uint8_t*>PyBytes_AS_STRING(data), len(data))

    cdef _prepare(self, column* c, str name, column_kind kind, size_t children, bint nullable):
        c.name = <const char*>self._keep(name.encode()).at
        c.kind = kind
        c.nullable = nullable
        c.validity.failed = c.offsets.failed = c.values.failed = &self.table.failed
        c.children = <column*>_zeros(children, sizeof(column))
        c.child_count = children

    cdef _declare(self, column* c, TableColumnSpec declared):
        cdef column* entries
        cdef str field = declared.field
        kind = declared.kind
        children = tuple(declared.children)
        c.source, kinds = _SOURCES[declared.source]
        if (
            kind not in kinds
            or (kind != "struct" and len(children) != (kind == "list"))
            or not all([_may_be_nested(<TableColumnSpec> child) for child in children])
        ):
            raise ValueError(f"column {declared.name!r} cannot show {declared.source} as {kind}")
        c.field = self._keep(field.encode())
        self._prepare(c, declared.name, _KINDS[kind], len(children) + (kind == "map"), True)
        for i in range(len(children)):
            self._declare(&c.children[i], children[i])
        if kind == "map":
            entries = &c.children[0]
            self._prepare(entries, "entries", KIND_STRUCT, 2, False)
            self._prepare(&entries.children[0], "key", KIND_TEXT, 0, False)
            self._prepare(&entries.children[1], "value", KIND_BYTES, 0, True)

    def __len__(self):
        return self.table.root.length

    @property
    def full(self):
        """Whether the batch has to be exported before more can be added."""
        return self.table.size >= self.batch_bytes

    def add(self, int32_t partition, const uint8_t[::1] frames not None):
        """Add whole gRPC messages until the batch is full, and return how many bytes were used.

        Raises ValueError for an invalid message, and MemoryError.
        """
        cdef slice_t rest = _slice_of(frames)
        cdef bint valid
        self.table.partition = partition
        with nogil:
            valid = rows_add_frames(&self.table, &rest, self.batch_bytes)
        if self.table.failed:
            raise MemoryError(
                f"the row at offset {self.table.offset} of partition {partition} does not fit into memory, or its "
                'lists have more than 33 million values: give the list columns the type "json"'
            )
        if not valid:
            raise ValueError("a message is not valid protobuf")
        return frames.shape[0] - rest.size

    def values(self, const uint8_t[::1] frames not None, Py_ssize_t most):
        """Return the values of up to `most` matching messages, without adding rows. Raises ValueError."""
        cdef slice_t rest = _slice_of(frames)
        cdef message m
        cdef int found = 1
        cdef list values = []
        while found > 0 and len(values) < most:
            with nogil:
                found = rows_next_message(&self.table, &rest, &m)
            if found > 0:
                values.append(PyBytes_FromStringAndSize(<const char*>m.value.at, m.value.size))
        if found < 0:
            raise ValueError("a message is not valid protobuf")
        return values

    cdef export(self, ArrowArray* out):
        if self.table.failed or not column_export(&self.table.root, out):
            self.table.failed = True
            raise MemoryError("there is no memory for the next rows of the table")
        self.table.size = 0

    def misfits(self):
        """Map the path of each column with unconvertible values to (count, partition, offset of the first one)."""
        found = {}
        for i in range(self.table.root.child_count):
            self._collect(&self.table.root.children[i], self.table.root.children[i].name.decode(), found)
        return found

    cdef _collect(self, column* c, str path, dict found):
        if c.misfits.count:
            found[path] = _counted(c.misfits)
        for i in range(c.child_count):
            step = "[]" if c.kind == KIND_LIST else "." + c.children[i].name.decode()
            self._collect(&c.children[i], path + step, found)

    @property
    def no_objects(self):
        """The (count, partition, first offset) of message values that should have been JSON objects but were not."""
        return _counted(self.table.no_objects)

    @property
    def other_fields(self):
        """The (count, partition, first offset) of JSON fields that have no column."""
        return _counted(self.table.other_fields)

    @property
    def untyped(self):
        """The (count, partition, first offset) of values in columns of the kind "unknown"."""
        return _counted(self.table.untyped)


include "table/span.pxi"
include "table/stream.pxi"
include "table/objects.pxi"
