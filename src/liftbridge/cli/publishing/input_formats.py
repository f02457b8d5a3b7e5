"""Reads the messages for `liftbridge publish`: lines, NUL-terminated records, JSON objects, or a whole file.

It reads only as fast as the messages are published: the next chunk is read after the previous one was taken.
So a file of any size needs little memory, and a pipe is slowed down. A read returns what is available, so
lines typed on a terminal are sent immediately.

Lines and JSON are text as people save it (`text_input.py`): the end of a line may be that of Windows, and
blank lines are no messages. What ends with NUL, and a whole file, may be anything, so their bytes stay as
they are.
"""

from __future__ import annotations

import base64
import binascii
import os
import re
from collections.abc import AsyncIterator, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NamedTuple

from liftbridge.cli.common.deferred import lc, trio
from liftbridge.cli.common.exits import CommandError, Exit
from liftbridge.cli.common.values import raw_bytes
from liftbridge.cli.publishing.json_input import JsonReader
from liftbridge.cli.publishing.text_input import Utf8, not_utf8

if TYPE_CHECKING:
    from liftbridge.client import Outgoing

FORMS = ("lines", "null", "json", "whole")
CHUNK = 256 * 1024
BATCH = 1000  # messages
# NATS takes 1 MiB unless it is told otherwise, and 64 MiB at most.
MAX_MESSAGE = 64 << 20
_ESCAPE = re.compile(rb"\\([trn]|x[0-9A-Fa-f]{2})")
_FIELDS = {"value", "value_base64", "key", "key_base64", "headers", "partition"}
# What `subscribe --json` tells about a message, and publishing gives it anew.
_IGNORED = {"stream", "offset", "timestamp", "time", "subject", "reply"}


class Numbered(NamedTuple):
    """A message and which one of the input it is, from 1."""

    number: int
    message: Outgoing


@dataclass(frozen=True)
class Defaults:
    """What the command line says about every message."""

    key: bytes = b""
    headers: Mapping[str, bytes] | None = None
    partition: int | None = None
    separators: tuple[bytes, ...] = ()
    """Between the key and the value of a line. The first that the line contains counts."""

    def outgoing(self, value: bytes, where: str) -> Outgoing:
        """The message of a value. Raises CommandError when a line has no key."""
        key = self.key
        if self.separators:
            separator = next((each for each in self.separators if each in value), None)
            if separator is None:
                text = f"{where}: there is no {self.separators[0]!r} between a key and a value"
                hint = "; for a tab, write --key-separator '\\t'" if b"\t" in value else ""
                raise CommandError(text + hint, Exit.USAGE)
            key, _, value = value.partition(separator)
        return lc.Outgoing(value, key, self.headers or {}, self.partition)


def spellings(separator: str) -> tuple[bytes, ...]:
    """Return a separator with the escapes of `subscribe --format` resolved, and then as it was typed.

    Earlier releases knew no escapes, so scripts may rely on the second form.
    """
    typed = raw_bytes(separator)
    return _ESCAPE.sub(lambda found: found[0].decode("unicode_escape").encode("latin-1"), typed), typed


class Records:
    """Takes records out of the chunks of a file. `end` is the byte behind each, None for a single record."""

    def __init__(self, name: str, end: bytes | None) -> None:
        self._name = name
        self._end = end
        self._rest: list[bytes] = []
        self._size = 0
        self._number = 0

    def feed(self, chunk: bytes, *, last: bool) -> list[tuple[int, Any]]:
        """The next complete records with their numbers. Raises CommandError when one is longer than any
        message."""
        first, *others = [chunk] if self._end is None else chunk.split(self._end)
        self._rest.append(first)
        self._size += len(first)
        if self._size > MAX_MESSAGE:
            text = f"{self._name}: a message is longer than {MAX_MESSAGE >> 20} MiB, which NATS never takes"
            raise CommandError(text, Exit.USAGE)
        found: list[bytes] = []
        if others:
            found = [b"".join(self._rest), *others[:-1]]
            self._rest, self._size = [others[-1]], len(others[-1])
        if last and (self._size or self._end is None):
            found.append(b"".join(self._rest))
        before, self._number = self._number, self._number + len(found)
        return list(enumerate(found, before + 1))


class Source:
    """Messages out of a descriptor, which is read to its end.

    `name` is that of the file, for errors. Without an `encoding`, a byte order mark tells it. With `exact`,
    the bytes of lines are published as they are. `blank` counts the blank lines that were passed over.
    """

    def __init__(
        self,
        descriptor: int,
        name: str,
        form: str,
        defaults: Defaults,
        *,
        encoding: str | None = None,
        exact: bool = False,
    ) -> None:
        self._descriptor = descriptor
        self._name = name
        self._form = form
        self._defaults = defaults
        self._trimmed = form == "lines" and not exact
        self._checked = self._trimmed and encoding is None
        text = encoding is not None or self._trimmed or form == "json"
        self._text = Utf8(name, encoding) if text else None
        end = {"whole": None, "null": b"\0"}.get(form, b"\n")
        self._reader = JsonReader() if form == "json" else Records(name, end)
        self.bytes_read = 0
        self.blank = 0

    async def batches(self) -> AsyncIterator[list[Numbered]]:
        """Messages in the order of the input, some at a time.

        Raises CommandError if it cannot be read, or is not what it should be, after the messages before that.
        """
        number = 0
        last = False
        while not last:
            chunk = await self._read()
            last = not chunk
            if self._text is not None:
                chunk = self._text.feed(chunk, last=last)
            batch: list[Numbered] = []
            for line, record in self._reader.feed(chunk, last=last):
                try:
                    message = self._message(record, line, alone=last and line == 1)
                except CommandError:
                    if batch:
                        yield batch
                    raise
                if message is None:
                    self.blank += 1
                    continue
                number += 1
                batch.append(Numbered(number, message))
                if len(batch) >= BATCH:
                    yield batch
                    batch = []
            if batch:
                yield batch

    async def _read(self) -> bytes:
        try:
            # Abandoned by Ctrl-C: a terminal may say nothing for ever.
            chunk = await trio.to_thread.run_sync(os.read, self._descriptor, CHUNK, abandon_on_cancel=True)
        except OSError as error:
            raise CommandError(f"{self._name}: {error.strerror}", Exit.USAGE) from error
        self.bytes_read += len(chunk)
        return chunk

    def _message(self, record: Any, line: int, *, alone: bool) -> Outgoing | None:
        """The message in a line or another record; None for a blank line. `alone` says that it is all there
        is."""
        where = f"{self._name}, line {line}"
        if self._form == "json":
            return self._from_json(record, where)
        if self._trimmed:
            record = record.removesuffix(b"\r")
            if not record.strip():
                return None
            if alone and b"\r" in record:
                text = (
                    f"{self._name}: lines end with carriage returns only, as in files of old Macs; convert "
                    "them, or give --exact to publish one message"
                )
                raise CommandError(text, Exit.USAGE)
        if self._checked and not record.isascii():
            try:
                record.decode()
            except UnicodeDecodeError:
                error = not_utf8(where, record)
                raise CommandError(
                    f"{error}; --exact publishes the bytes as they are", error.status
                ) from None
        return self._defaults.outgoing(record, where)

    def _from_json(self, value: Any, where: str) -> Outgoing:
        if isinstance(value, UnicodeDecodeError):
            raise not_utf8(where, value.object[value.start :].partition(b"\n")[0])
        try:
            if isinstance(value, ValueError):
                raise value
            return _message_of(value, self._defaults)
        except ValueError as error:
            raise CommandError(
                f"{where}: {error}; docs/guides/cli.md tells the fields", Exit.USAGE
            ) from error


def _message_of(document: Any, defaults: Defaults) -> Outgoing:
    """The message of an object such as `liftbridge subscribe --json` prints. Raises ValueError."""
    if not isinstance(document, dict):
        raise ValueError("it is no JSON object")  # noqa: TRY004  # what JSON says is a value
    unknown = document.keys() - _FIELDS - _IGNORED
    if unknown:
        raise ValueError(
            f"there is no field {min(unknown)!r}; without --input json, each line is a message as it is"
        )
    partition = defaults.partition if defaults.partition is not None else document.get("partition")
    if partition is not None and (type(partition) is not int or not 0 <= partition < 1 << 31):
        raise ValueError(f"{partition!r} is no partition")
    headers = document.get("headers", {})
    if not isinstance(headers, dict):
        raise ValueError("headers must be an object")  # noqa: TRY004
    found = {name: _header(name, value) for name, value in headers.items()}
    value, key = _bytes(document, "value"), _bytes(document, "key")
    if value is None:
        raise ValueError("there is no value")
    headers = {**found, **(defaults.headers or {})}
    return lc.Outgoing(value, defaults.key if key is None else key, headers, partition)


def _bytes(document: Mapping[str, Any], name: str) -> bytes | None:
    encoded = document.get(f"{name}_base64")
    if encoded is not None:
        return _decoded(name, encoded)
    text = document.get(name)
    if text is None:
        return None
    if not isinstance(text, str):
        raise ValueError(f"{name} must be a text")  # noqa: TRY004
    return text.encode()


def _header(name: str, value: Any) -> bytes:
    name.encode()  # half a surrogate pair is no text
    if isinstance(value, dict) and value.keys() == {"base64"}:
        return _decoded(f"header {name!r}", value["base64"])
    if not isinstance(value, str):
        raise ValueError(f"header {name!r} must be a text, or an object with base64")  # noqa: TRY004
    return value.encode()


def _decoded(name: str, encoded: Any) -> bytes:
    try:
        return base64.b64decode(encoded, validate=True)
    except (binascii.Error, TypeError, ValueError):
        raise ValueError(f"{name} is no base64") from None
