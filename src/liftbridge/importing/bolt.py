"""Reads BoltDB files, in which the original server keeps its Raft log.

BoltDB stores buckets of sorted keys in a B+ tree of pages. This reader finds a bucket and yields its items in
order. It implements nothing else. Integers are little-endian, as on the machines that the original runs on:

    page       u64 number, u16 kind, u16 number of elements, u32 number of further pages, elements
    meta page  u32 magic, u32 version, u32 page size, u32 flags, u64 page of the root bucket, u64 sequence,
               u64 free list, u64 number of pages, u64 transaction, u64 FNV-1a of everything before
    branch     u32 position of the key, u32 its length, u64 page of the child
    leaf       u32 flags, u32 position of the key, u32 its length, u32 length of the value after it

The pages 0 and 1 are meta pages. The valid one with the later transaction is current. The value of a bucket
is u64 page of its root and u64 sequence; a small bucket has page 0, and its only page follows in the value.
Positions are relative to the element.

Invariants: no byte is used before its bounds are checked. Arbitrary content yields items or raises BoltError.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from typing import NamedTuple

_PAGE = struct.Struct("<QHHI")
_META = struct.Struct("<IIIIQQQQQQ")
_BRANCH = struct.Struct("<IIQ")
_LEAF = struct.Struct("<IIII")
_BUCKET = struct.Struct("<QQ")
_KIND_BRANCH = 1
_KIND_LEAF = 2
_IS_BUCKET = 1
_MAGIC = 0xED0CDAED
_VERSION = 2
_PAGE_SIZES = tuple(1 << power for power in range(10, 17))


class BoltError(ValueError):
    """The bytes are not a usable BoltDB file. The message gives the reason."""


class _BoltPage(NamedTuple):
    kind: int
    number: int  # the number of elements
    data: memoryview  # includes the page header


class BoltDatabaseReader:
    """A reader of a BoltDB file that is not being written. Its methods raise BoltError."""

    def __init__(self, data: memoryview) -> None:
        self._data = data
        self._page_size, self._root = _newest_meta(data)

    def items(self, bucket: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield a bucket's keys and values in order. Raises BoltError if it is damaged or does not exist."""
        elements = self._walk(self._page(self._root))
        value = next((value for flags, key, value in elements if key == bucket and flags & _IS_BUCKET), None)
        if value is None:
            raise BoltError(f"there is no bucket {bucket.decode(errors='replace')!r}")
        if len(value) < _BUCKET.size:
            raise BoltError("the root of a bucket is incomplete")
        root, _ = _BUCKET.unpack_from(value)
        page = self._page(root) if root else _parse_page(value[_BUCKET.size :])
        for _, key, content in self._walk(page):
            yield bytes(key), bytes(content)

    def _walk(self, page: _BoltPage) -> Iterator[tuple[int, memoryview, memoryview]]:
        """Yield flags, key and value of all leaf elements below a page."""
        waiting: list[int] = []
        for _ in range(len(self._data) // self._page_size):
            if page.kind == _KIND_LEAF:
                yield from _leaves(page)
            elif page.kind == _KIND_BRANCH:
                waiting += reversed(_children(page))
            else:
                raise BoltError(f"the B+ tree contains a page of the unexpected kind {page.kind}")
            if not waiting:
                return
            page = self._page(waiting.pop())
        raise BoltError("the BoltDB database is inconsistent: its tree has more pages than the file")

    def _page(self, number: int) -> _BoltPage:
        start = number * self._page_size
        if number < 2 or start + _PAGE.size > len(self._data):
            raise BoltError(f"there is no page {number}")
        stored_number, _, _, further = _PAGE.unpack_from(self._data, start)
        end = start + (further + 1) * self._page_size
        if stored_number != number or end > len(self._data):
            raise BoltError(f"page {number} is damaged")
        return _parse_page(self._data[start:end])


def _parse_page(data: memoryview) -> _BoltPage:
    if len(data) < _PAGE.size:
        raise BoltError("a page is incomplete")
    _, kind, count, _ = _PAGE.unpack_from(data)
    return _BoltPage(kind, count, data)


def _children(page: _BoltPage) -> list[int]:
    end = _PAGE.size + page.number * _BRANCH.size
    if end > len(page.data):
        raise BoltError("a branch page has more elements than fit in it")
    return [child for _, _, child in _BRANCH.iter_unpack(page.data[_PAGE.size : end])]


def _leaves(page: _BoltPage) -> Iterator[tuple[int, memoryview, memoryview]]:
    data = page.data
    if _PAGE.size + page.number * _LEAF.size > len(data):
        raise BoltError("a leaf page has more elements than fit in it")
    for number in range(page.number):
        element = _PAGE.size + number * _LEAF.size
        flags, position, key_size, value_size = _LEAF.unpack_from(data, element)
        key = element + position
        value = key + key_size
        if value + value_size > len(data):
            raise BoltError("an item is longer than its page")
        yield flags, data[key:value], data[value : value + value_size]


def _newest_meta(data: memoryview) -> tuple[int, int]:
    """Return the page size and the page of the root bucket."""
    first = _meta(data, 0)
    sizes = _PAGE_SIZES if first is None else (first[1],)
    metas = [first, *(_meta(data, size) for size in sizes)]
    usable = [each for each in metas if each is not None]
    if not usable:
        raise BoltError("the file is not a readable BoltDB database: it has no valid meta page")
    _, page_size, root = max(usable)
    return page_size, root


def _meta(data: memoryview, start: int) -> tuple[int, int, int] | None:
    """Return transaction, page size and root page of the meta page at `start`, or None if it is invalid."""
    at = start + _PAGE.size
    if at + _META.size > len(data):
        return None
    magic, version, page_size, _, root, _, _, _, transaction, checksum = _META.unpack_from(data, at)
    content = data[at : at + _META.size - 8]
    valid = (magic, version, checksum) == (_MAGIC, _VERSION, _fnv1a(content)) and page_size in _PAGE_SIZES
    return (transaction, page_size, root) if valid else None


def _fnv1a(data: memoryview) -> int:
    value = 0xCBF29CE484222325
    for byte in data:
        value = (value ^ byte) * 0x100000001B3 % (1 << 64)
    return value
