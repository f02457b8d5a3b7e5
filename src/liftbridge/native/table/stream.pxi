# The Arrow C stream interface: a reader such as DuckDB calls these functions.
#
# A reader may call from any thread, with or without the GIL. A foreign thread that takes the GIL during interpreter
# shutdown would crash the process, so running calls are counted, and after `close_streams` no call takes the GIL.

cdef extern from *:
    """
    static int table_calls, table_closed;
    static inline void call_leave(void) { __atomic_sub_fetch(&table_calls, 1, __ATOMIC_SEQ_CST); }
    static inline int call_enter(void)
    {
        __atomic_add_fetch(&table_calls, 1, __ATOMIC_SEQ_CST);
        if (!__atomic_load_n(&table_closed, __ATOMIC_SEQ_CST))
            return 1;
        call_leave();
        return 0;
    }
    static inline int calls_close(void)
    {
        __atomic_store_n(&table_closed, 1, __ATOMIC_SEQ_CST);
        return __atomic_load_n(&table_calls, __ATOMIC_SEQ_CST);
    }
    """
    bint call_enter() noexcept nogil
    void call_leave() noexcept nogil
    int calls_close() noexcept nogil

cdef extern from "Python.h":
    void PyErr_SetInterrupt()
    void PyErr_Fetch(PyObject**, PyObject**, PyObject**)
    void PyErr_Restore(PyObject*, PyObject*, PyObject*)

ctypedef struct stream_state:
    PyObject* scan  # NULL after an error
    char* error
    int status


def close_streams():
    """Make all later calls from Arrow readers fail. Returns the number of calls that are still running."""
    return calls_close()


cdef int _describe(stream_state* state, ArrowSchema* out) noexcept with gil:
    cdef ArrowBatchBuilder rows = (<TableScan>state.scan).rows
    return 0 if column_export_schema(&rows.table.root, out) else ENOMEM


cdef int _fill(stream_state* state, ArrowArray* out) noexcept with gil:
    cdef ArrowBatchBuilder rows
    try:
        if (<TableScan>state.scan).fill():
            rows = (<TableScan>state.scan).rows
            rows.export(out)
        return 0
    except KeyboardInterrupt:
        state.status = EINTR
        state.error = strdup(b"reading the table was interrupted")
    except BaseException as error:
        text = f"{type(error).__name__}: {error}".encode(errors="backslashreplace")
        state.status = ENOMEM if isinstance(error, MemoryError) else EIO
        state.error = strdup(text)
    _end(state, state.status == EINTR)
    return state.status


cdef void _end(stream_state* state, bint interrupted) noexcept:
    """Close the scan. Arrow readers cannot propagate exceptions, so Ctrl-C is raised after the reader returns."""
    cdef TableScan scan = <TableScan>state.scan
    Py_XDECREF(state.scan)
    state.scan = NULL
    try:
        scan.close()
    except KeyboardInterrupt:
        interrupted = True
    scan = None
    if interrupted:
        PyErr_SetInterrupt()  # do this last, because a finalizer would swallow the KeyboardInterrupt


cdef void _forget(stream_state* state) noexcept with gil:
    # A reader may release the stream while an exception is propagating.
    cdef PyObject* kind
    cdef PyObject* error
    cdef PyObject* trace
    PyErr_Fetch(&kind, &error, &trace)
    _end(state, False)
    PyErr_Restore(kind, error, trace)


cdef int _get_schema(ArrowArrayStream* stream, ArrowSchema* out) noexcept nogil:
    cdef stream_state* state = <stream_state*>stream.private_data
    cdef int status
    if state.status or not call_enter():
        return EIO
    status = _describe(state, out)
    call_leave()
    return status


cdef int _get_next(ArrowArrayStream* stream, ArrowArray* out) noexcept nogil:
    cdef stream_state* state = <stream_state*>stream.private_data
    cdef int status
    memset(out, 0, sizeof(ArrowArray))
    if state.status:  # repeat the error, so that the reader cannot mistake it for the end of the data
        return state.status
    if not call_enter():
        return EIO
    status = _fill(state, out)
    call_leave()
    return status


cdef const char* _get_last_error(ArrowArrayStream* stream) noexcept nogil:
    cdef stream_state* state = <stream_state*>stream.private_data
    if state.error == NULL:
        return b"the table cannot be read: Python is shutting down, or there is not enough memory"
    return state.error


cdef void _release(ArrowArrayStream* stream) noexcept nogil:
    cdef stream_state* state = <stream_state*>stream.private_data
    if state.scan != NULL and call_enter():
        _forget(state)
        call_leave()
    free(state.error)
    free(state)
    stream.release = NULL


cdef void _free_stream(object capsule) noexcept:
    cdef ArrowArrayStream* stream = <ArrowArrayStream*>PyCapsule_GetPointer(capsule, b"arrow_array_stream")
    if stream.release != NULL:
        stream.release(stream)
    free(stream)


def stream_capsule(TableScan scan):
    """Return a PyCapsule with an ArrowArrayStream that reads a scan.

    `scan.fill()` adds the next batch to `scan.rows`, and returns False at the end. `scan.close()` is called
    when it raises, or when the reader releases the stream.
    """
    cdef ArrowArrayStream* stream
    cdef stream_state* state
    if not isinstance(scan.rows, ArrowBatchBuilder):
        raise TypeError("scan.rows must be an ArrowBatchBuilder")
    stream = <ArrowArrayStream*>calloc(1, sizeof(ArrowArrayStream))
    state = <stream_state*>calloc(1, sizeof(stream_state))
    try:
        if stream == NULL or state == NULL:
            raise MemoryError
        capsule = PyCapsule_New(stream, b"arrow_array_stream", _free_stream)
    except MemoryError:
        free(stream)
        free(state)
        raise
    Py_INCREF(scan)
    state.scan = <PyObject*>scan
    stream[0] = ArrowArrayStream(_get_schema, _get_next, _get_last_error, _release, state)
    return capsule
