# The Python interface of the list of erased keys (key_hashes.h).

from libc.stdlib cimport qsort

# The size of a `WHOLE_KEY` (core/metadata/erasures.py), which begins with an `erased_key`.
cdef Py_ssize_t WHOLE_KEY_SIZE = 32


def hashes_of_key(bytes key not None):
    """Return the two hashes that stand for an erased key."""
    return c_xxh64(<const uint8_t*> key, len(key)), erased_key_hash(key, len(key))


cdef int compare_erased_keys(const void* left, const void* right) noexcept nogil:
    cdef const erased_key* a = <const erased_key*> left
    cdef const erased_key* b = <const erased_key*> right
    if a.stored_hash != b.stored_hash:
        return -1 if a.stored_hash < b.stored_hash else 1
    if a.last != b.last:
        return -1 if a.last < b.last else 1
    return (a.check_hash > b.check_hash) - (a.check_hash < b.check_hash)


cdef class ErasedKeys:
    """An immutable set of erased keys, which has no Python object for each of them.

    Each entry has the last erased offset and the result of `hashes_of_key`. They are given as tuples, or as the bytes
    of `WHOLE_KEY` records. Entries with a negative offset are left out.
    """

    cdef erased_keys known
    cdef bytearray memory  # owns `known.keys`
    cdef readonly int64_t last  # the highest offset, or -1

    def __cinit__(self, entries=()):
        cdef bint is_packed = isinstance(entries, bytes)
        cdef list listed = None if is_packed else list(entries)
        cdef Py_ssize_t index, count = len(entries) // WHOLE_KEY_SIZE if is_packed else len(listed)
        self.memory = bytearray(count * sizeof(erased_key))
        cdef erased_key* keys = <erased_key*> <char*> self.memory
        for index in range(count):
            if is_packed:
                memcpy(&keys[index], <const char*> <bytes> entries + index * WHOLE_KEY_SIZE, sizeof(erased_key))
            else:
                keys[index].last, keys[index].stored_hash, keys[index].check_hash = listed[index]
        qsort(keys, count, sizeof(erased_key), compare_erased_keys)
        self.keep(keys, count, INT64_MAX)

    cdef void keep(self, const erased_key* source, Py_ssize_t count, int64_t end) noexcept:
        """Fill `memory` with the distinct entries of a sorted array that end below `end`. The two may be the same."""
        cdef erased_key* keys = <erased_key*> <char*> self.memory
        cdef Py_ssize_t index, kept = 0
        self.last = -1
        for index in range(count):
            if 0 <= source[index].last < end and (kept == 0 or compare_erased_keys(&keys[kept - 1], &source[index])):
                keys[kept] = source[index]
                self.last = max(self.last, keys[kept].last)
                kept += 1
        self.known.keys = keys
        self.known.count = kept

    def __len__(self):
        return self.known.count

    @property
    def numbers(self):
        """The three numbers of each entry in turn, as a memoryview."""
        return memoryview(self.memory)[: self.known.count * sizeof(erased_key)].toreadonly().cast("Q")

    @property
    def entries(self):
        """The entries as tuples, in the order of their first hash. They are built anew each time."""
        numbers = self.numbers
        return tuple(zip(numbers[::3], numbers[1::3], numbers[2::3]))

    def below(self, int64_t end):
        """Return the keys that are erased up to an offset below `end`."""
        if self.last < end:
            return self
        cdef ErasedKeys some = ErasedKeys()
        some.memory = bytearray(len(self.memory))
        some.keep(self.known.keys, self.known.count, end)
        return some

    def union(self, ErasedKeys other not None):
        """Return the keys of both sets. This merges them, which is much faster than sorting them again."""
        cdef ErasedKeys both = ErasedKeys()
        both.memory = bytearray((self.known.count + other.known.count) * sizeof(erased_key))
        cdef erased_key* keys = <erased_key*> <char*> both.memory
        cdef size_t ours = 0, theirs = 0, count = 0
        cdef int order
        while ours < self.known.count or theirs < other.known.count:
            if ours == self.known.count or theirs == other.known.count:
                order = 1 if ours == self.known.count else -1
            else:
                order = compare_erased_keys(&self.known.keys[ours], &other.known.keys[theirs])
            keys[count] = self.known.keys[ours] if order <= 0 else other.known.keys[theirs]
            count += 1
            ours += order <= 0
            theirs += order >= 0
        both.known.keys = keys
        both.known.count = count
        both.last = max(self.last, other.last)
        return both

    def covers(self, bytes key not None, int64_t offset):
        """Return whether a record with this key and offset is erased."""
        return key_is_erased(&self.known, c_xxh64(<const uint8_t*> key, len(key)), key, len(key), offset)
