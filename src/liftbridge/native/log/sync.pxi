# Syncs files in native threads that never take the GIL.
#
# A Python thread would have to wait for the GIL twice, which takes longer than a sync on a fast disk.

cdef extern from "native/log/sync.h" nogil:
    enum:
        SYNC_THREADS

    ctypedef struct sync_file:
        int fd
        int error

    ctypedef struct sync_job:
        size_t count
        size_t shares
        sync_file* files

    size_t sync_taken(sync_job* job)
    int sync_start(int jobs, int results)


cdef class SyncThread:
    """A few native threads that sync one list of files at a time (`native/log/sync.h`).

    `fileno()` becomes readable when the sync that `begin` has started is over. Then `end` returns the results.
    Raises OSError if no thread or no file descriptor is available.
    """

    cdef int jobs     # the write end of the threads' job pipe
    cdef int results  # the read end of the threads' result pipe
    cdef sync_job* running

    def __cinit__(self):
        cdef int failed
        self.jobs = self.results = -1
        begins, self.jobs = os.pipe()
        self.results, ends = os.pipe()
        failed = sync_start(begins, ends)
        if failed:
            os.close(begins)
            os.close(ends)
            raise OSError(failed, os.strerror(failed))

    def __dealloc__(self):
        # The threads end when their pipe is closed.
        if self.jobs >= 0:
            close(self.jobs)
        if self.results >= 0:
            close(self.results)

    def fileno(self) -> int:
        return self.results

    def begin(self, list descriptors not None) -> None:
        """Sync files, which must stay open until `end`."""
        cdef size_t i, count = len(descriptors)
        cdef sync_job* job = <sync_job*> calloc(1, sizeof(sync_job) + count * sizeof(sync_file))
        if job == NULL:
            raise MemoryError
        try:
            job.count = count
            job.shares = min(max(count, <size_t> 1), <size_t> SYNC_THREADS)
            for i in range(count):
                job.files[i].fd = descriptors[i]
            os.write(self.jobs, (<char*> &job)[:sizeof(job)] * job.shares)
        except BaseException:
            free(job)
            raise
        self.running = job

    def taken(self) -> int:
        """Return a number that grows whenever the running sync proceeds to another file; 0 if none is running."""
        return 0 if self.running == NULL else sync_taken(self.running)

    def end(self) -> list:
        """Wait for the sync, and return 0 or the errno for each file."""
        cdef sync_job* job = NULL
        cdef bytes pointer = os.read(self.results, sizeof(job))
        assert len(pointer) == sizeof(job), "the sync thread has exited"
        memcpy(&job, PyBytes_AS_STRING(pointer), sizeof(job))
        try:
            return [job.files[i].error for i in range(job.count)]
        finally:
            self.running = NULL
            free(job)
