# The checksums and hashes of the log's formats, for Python and for the other extensions.


cdef uint32_t crc32c_update(uint32_t crc, const uint8_t* data, size_t length) noexcept nogil:
    return crc32c_any(crc, data, length)


def crc32c(const uint8_t[::1] data not None, uint32_t crc=0):
    """Return the CRC-32C of `data`. To continue a checksum, pass the CRC of the preceding data as `crc`."""
    cdef size_t length = data.shape[0]
    if length == 0:
        return crc
    with nogil:
        crc = crc32c_any(crc, &data[0], length)
    return crc


def crc32c_software(const uint8_t[::1] data not None, uint32_t crc=0):
    """Compute `crc32c` with lookup tables instead of the CPU's CRC instruction."""
    cdef size_t length = data.shape[0]
    if length == 0:
        return crc
    with nogil:
        crc = crc32c_by_table(crc, &data[0], length)
    return crc


def xxh64(const uint8_t[::1] data not None):
    """Return the XXH64 of `data` with seed 0, the hash that is stored with a key."""
    cdef uint8_t nothing = 0
    cdef size_t length = data.shape[0]
    return c_xxh64(&data[0] if length else &nothing, length)
