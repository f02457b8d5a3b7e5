# The Python interface of the list of erased keys (key_hashes.h).

from array import array


def hashes_of_key(bytes key not None):
    """Return the two hashes that stand for an erased key."""
    return c_xxh64(<const uint8_t*> key, len(key)), erased_key_hash(key, len(key))


cdef class ErasedKeys:
    """An immutable list of erased keys. Each entry has the last erased offset and the result of `hashes_of_key`."""

    cdef erased_keys known
    cdef const uint64_t[::1] numbers  # owns `known.keys`
    cdef readonly tuple entries

    def __cinit__(self, entries=()):
        self.entries = tuple(sorted(entries, key=lambda entry: entry[1]))
        self.numbers = array("Q", [number for entry in self.entries for number in entry])
        self.known.count = self.numbers.shape[0] // 3
        if self.known.count:
            self.known.keys = <const erased_key*> &self.numbers[0]

    def covers(self, bytes key not None, int64_t offset):
        """Return whether a record with this key and offset is erased."""
        return key_is_erased(&self.known, c_xxh64(<const uint8_t*> key, len(key)), key, len(key), offset)
