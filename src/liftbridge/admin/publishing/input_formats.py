"""Reads the input of `liftbridge publish`: lines, NUL-terminated records, JSON, CSV, or a whole file.

The next chunk is read only after the previous one was consumed, so a file of any size needs little memory and
a pipe gets backpressure. A read returns whatever is available, so lines typed on a terminal are
sent immediately.

Lines, JSON and CSV are text (see `text_input.py`): Windows line endings are accepted and blank lines
are skipped. NUL-terminated records and whole files may be binary, so their bytes are not changed.
"""

from __future__ import annotations

import base64
import binascii
import contextlib
import os
import re
import sys
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from dataclasses import dataclass
from itertools import repeat
from typing import TYPE_CHECKING, Any

from liftbridge.admin.deferred import anyio, lc, trio
from liftbridge.admin.errors import CommandError, ExitStatus
from liftbridge.admin.publishing.csv_input import CsvReader
from liftbridge.admin.publishing.json_input import JsonObject, JsonReader
from liftbridge.admin.publishing.text_input import Utf8Transcoder, not_utf8
from liftbridge.admin.values import raw_bytes
from liftbridge.protocol.names import is_condition_header

if TYPE_CHECKING:
    from liftbridge.client import Outgoing

INPUT_FORMATS = ("lines", "null", "json", "csv", "whole")
READ_SIZE = 256 * 1024
MAX_BATCH_MESSAGES = 1000
# NATS accepts 1 MiB by default, and can be configured for at most 64 MiB.
MAX_MESSAGE_BYTES = 64 << 20
_ESCAPE = re.compile(rb"\\([trn]|x[0-9A-Fa-f]{2})")
_FIELDS = {"value", "value_base64", "key", "key_base64", "headers", "partition"}
# Fields that `subscribe --json` prints but that a publisher cannot set.
_IGNORED_FIELDS = {"stream", "offset", "timestamp", "time", "subject", "reply", "continued"}


@dataclass(frozen=True)
class MessageDefaults:
    """The key, headers, partition and key separator that the command line sets for every message."""

    key: bytes = b""
    headers: Mapping[str, bytes] | None = None
    partition: int | None = None
    separator: bytes | None = None

    def outgoing(self, value: bytes, where: str) -> Outgoing:
        """Build the message for a value. Raises CommandError if the key separator is missing."""
        key = self.key
        if self.separator is not None:
            if self.separator not in value:
                text = f"{where}: there is no {self.separator!r} between a key and a value"
                hint = "; for a tab, write --key-separator '\\t'" if b"\t" in value else ""
                raise CommandError(text + hint, ExitStatus.USAGE)
            key, _, value = value.partition(self.separator)
        return lc.Outgoing(value, key, self.headers or {}, self.partition)

    def all_outgoing(self, values: list[bytes]) -> list[Outgoing]:
        """Act like `outgoing` for many values, but leave out those that lack the key separator."""
        new, kind = tuple.__new__, lc.Outgoing  # which is twice as fast as the constructor
        headers, partition = self.headers or {}, self.partition
        if self.separator is None:
            return [new(kind, (value, self.key, headers, partition)) for value in values]
        parts = map(bytes.partition, values, repeat(self.separator))
        return [new(kind, (value, key, headers, partition)) for key, found, value in parts if found]


def key_separator(text: str) -> bytes:
    """Return the value of `--key-separator` with its backslash escapes resolved."""
    return _ESCAPE.sub(lambda found: found[0].decode("unicode_escape").encode("latin-1"), raw_bytes(text))


class RecordSplitter:
    """Splits input chunks into records at the terminator `end`. If `end` is None, all input is one record."""

    def __init__(self, name: str, end: bytes | None) -> None:
        self._name = name
        self._end = end
        self._rest: list[bytes] = []
        self._size = 0
        self._number = 0

    def feed(self, chunk: bytes, *, last: bool) -> list[tuple[int, Any]]:
        """Return the numbered records that `chunk` completes. Raises CommandError if one is too long."""
        first, *others = [chunk] if self._end is None else chunk.split(self._end)
        self._rest.append(first)
        self._size += len(first)
        if self._size > MAX_MESSAGE_BYTES:
            text = f"{self._name}: a message is longer than {MAX_MESSAGE_BYTES >> 20} MiB, the limit of NATS"
            raise CommandError(text, ExitStatus.USAGE)
        found: list[bytes] = []
        if others:
            found = [b"".join(self._rest), *others[:-1]]
            self._rest = [others[-1]]
            self._size = len(others[-1])
        if last and (self._size or self._end is None):
            found.append(b"".join(self._rest))
        before = self._number
        self._number = self._number + len(found)
        return list(enumerate(found, before + 1))


class PublishInputReader:
    """A reader that turns the contents of a file descriptor into messages.

    `name` identifies the input in errors. Without `encoding`, text is UTF-8. With
    `exact`, lines are published byte for byte. `blank` counts the blank lines that were skipped. `warn` is
    called for each message that may not arrive as it was meant.
    """

    def __init__(
        self,
        descriptor: int,
        name: str,
        form: str,
        defaults: MessageDefaults,
        warn: Callable[[str], None],
        *,
        encoding: str | None = None,
        exact: bool = False,
        key_column: str | None = None,
        separator: str | None = None,
        unescape: bool = False,
    ) -> None:
        self._descriptor = descriptor
        self._name = name
        self._form = form
        self._defaults = defaults
        self._warn = warn
        self._key_column = key_column
        self._trimmed = form == "lines" and not exact
        self._checked = self._trimmed and encoding is None
        text = encoding is not None or self._trimmed or form in ("json", "csv")
        self._text = Utf8Transcoder(name, encoding) if text else None
        end = {"whole": None, "null": b"\0"}.get(form, b"\n")
        self._reader: CsvReader | JsonReader | RecordSplitter
        if form == "csv":
            self._reader = CsvReader(
                key_column, MAX_MESSAGE_BYTES, warn, separator=separator, unescape=unescape
            )
        else:
            self._reader = JsonReader() if form == "json" else RecordSplitter(name, end)
        self.bytes_read = 0
        self.blank = 0

    async def batches(self) -> AsyncIterator[list[Outgoing]]:
        """Yield the messages in batches, in input order.

        If the input is unreadable or invalid, yield the messages before the error and then
        raise CommandError.
        """
        last = False
        while not last:
            chunk = await self._read()
            last = not chunk
            if self._text is not None:
                chunk = self._text.feed(chunk, last=last)
            records = self._reader.feed(chunk, last=last)
            if plain := self._plain_messages(records):
                for first in range(0, len(plain), MAX_BATCH_MESSAGES):
                    yield plain[first : first + MAX_BATCH_MESSAGES]
                continue
            batch: list[Outgoing] = []
            for line, record in records:
                try:
                    message = self._message(record, line, alone=last and line == 1)
                except CommandError:
                    if batch:
                        yield batch
                    raise
                if message is None:
                    self.blank += 1
                    continue
                batch.append(message)
                if len(batch) >= MAX_BATCH_MESSAGES:
                    yield batch
                    batch = []
            if batch:
                yield batch

    async def _read(self) -> bytes:
        try:
            # A read from a terminal can block indefinitely, so Ctrl-C abandons the thread.
            chunk = await trio.to_thread.run_sync(
                os.read, self._descriptor, READ_SIZE, abandon_on_cancel=True
            )
        except OSError as error:
            raise CommandError(f"{self._name}: {error.strerror}", ExitStatus.USAGE) from error
        self.bytes_read += len(chunk)
        return chunk

    def _plain_messages(self, records: Iterable[tuple[int, Any]]) -> list[Outgoing]:
        """Convert all records at once, or return nothing if one of them needs the checks of `_message`."""
        if self._form in ("json", "csv"):
            return []
        values = [record for _, record in records]
        if self._trimmed:
            text = b"\n".join(values)
            if b"\r" in text or not all(map(bytes.strip, values)):
                return []
            try:
                text.decode()
            except UnicodeDecodeError:
                return []
        messages = self._defaults.all_outgoing(values)
        return messages if len(messages) == len(values) else []

    def _message(self, record: Any, line: int, *, alone: bool) -> Outgoing | None:
        """Convert a record to a message, or None for a blank line. `alone` means the input has no others."""
        where = f"{self._name}, line {line}"
        if self._form in ("json", "csv"):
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
                raise CommandError(text, ExitStatus.USAGE)
        if self._checked and not record.isascii():
            try:
                record.decode()
            except UnicodeDecodeError:
                raise not_utf8(where, ", or give --exact to publish the bytes as they are") from None
        return self._defaults.outgoing(record, where)

    def _from_json(self, value: Any, where: str) -> Outgoing:
        if isinstance(value, UnicodeDecodeError):
            raise not_utf8(where)
        try:
            if isinstance(value, ValueError):
                raise value
            if isinstance(value, JsonObject):
                value = _message_fields(value, self._key_column)
                if value.get("continued"):
                    self._warn(
                        "the input has appends of several messages, which are published singly, so a reader "
                        "may see a part of one; `liftbridge stream copy` keeps them whole"
                    )
            return _message_of(value, self._defaults)
        except ValueError as error:
            raise CommandError(
                f"{where}: {error}; docs/guides/command-line.md describes the format", ExitStatus.USAGE
            ) from error


def _message_fields(record: JsonObject, key_field: str | None) -> dict[str, Any]:
    """Return the fields of a message. With `key_field`, the whole record is its value. Raises ValueError."""
    if key_field is None:
        nested = isinstance(record.get("value"), (dict, list))
        return record | {"value": record.text_of("value")} if nested else record
    key = record.get(key_field)
    if type(key) not in (str, int, float):
        raise ValueError(
            f"--key-column needs a string or a number in {key_field!r}; the fields are {list(record)}"
        )
    return {"key": key if isinstance(key, str) else record.text_of(key_field), "value": record.text}


def _message_of(document: Any, defaults: MessageDefaults) -> Outgoing:
    """Convert a JSON object in the format of `liftbridge subscribe --json`. Raises ValueError."""
    if not isinstance(document, dict):
        raise ValueError("the input is not a JSON object")  # noqa: TRY004  # callers expect ValueError
    unknown = document.keys() - _FIELDS - _IGNORED_FIELDS
    if unknown:
        raise ValueError(
            f"in the JSON message format, there is no field {min(unknown)!r}; without --input json, each "
            "line is published unchanged, and with --key-column NAME, each object under the key in that field"
        )
    partition = defaults.partition if defaults.partition is not None else document.get("partition")
    if partition is not None and (type(partition) is not int or not 0 <= partition < 1 << 31):
        raise ValueError(f"{partition!r} is not a partition number")
    headers = document.get("headers", {})
    if not isinstance(headers, dict):
        raise ValueError("headers must be an object")  # noqa: TRY004
    kept = (name for name in headers if not is_condition_header(name))
    found = {name: _header(name, headers[name]) for name in kept}
    value = _bytes(document, "value")
    key = _bytes(document, "key")
    if value is None:
        raise ValueError("there is no value field in the JSON object")
    headers = {**found, **(defaults.headers or {})}
    return lc.Outgoing(value, defaults.key if key is None else key, headers, partition)


def _bytes(document: Mapping[str, Any], name: str) -> bytes | None:
    encoded = document.get(f"{name}_base64")
    if encoded is not None:
        return _decode_base64(name, encoded)
    text = document.get(name)
    if text is None:
        return None
    if not isinstance(text, str):
        raise ValueError(f"{name} must be a string")  # noqa: TRY004
    return text.encode()


def _header(name: str, value: Any) -> bytes:
    name.encode()  # raises for a lone surrogate
    if isinstance(value, dict) and value.keys() == {"base64"}:
        return _decode_base64(f"header {name!r}", value["base64"])
    if not isinstance(value, str):
        raise ValueError(f"header {name!r} must be a string, or an object with base64")  # noqa: TRY004
    return value.encode()


def _decode_base64(name: str, encoded: Any) -> bytes:
    try:
        return base64.b64decode(encoded, validate=True)
    except (binascii.Error, TypeError, ValueError):
        raise ValueError(f"{name} is not valid base64") from None


_RATE_SLICES_PER_SECOND = 20


@contextlib.asynccontextmanager
async def open_input(file: str | None) -> AsyncIterator[int]:
    """Open a file and yield its descriptor; None and `-` mean standard input. Raises CommandError."""
    if file in (None, "-"):
        yield sys.stdin.fileno()
        return
    assert file is not None
    try:
        # Opening a named pipe blocks until it has a writer.
        descriptor = await anyio.to_thread.run_sync(os.open, file, os.O_RDONLY, abandon_on_cancel=True)
    except OSError as error:
        raise CommandError(f"{file}: {error.strerror}; check the path", ExitStatus.USAGE) from error
    try:
        yield descriptor
    finally:
        os.close(descriptor)


class RateLimiter:
    """A pacer that releases message n no earlier than n / rate seconds after the first one."""

    def __init__(self, rate: float | None) -> None:
        self._rate = rate
        self._size = max(1, int((rate or 0) / _RATE_SLICES_PER_SECOND))
        self._began: float | None = None
        self._count = 0

    async def parts(self, batch: list[Outgoing]) -> AsyncIterator[list[Outgoing]]:
        """Yield slices of `batch`, each when it is due."""
        if self._rate is None:
            yield batch
            return
        if self._began is None:
            self._began = anyio.current_time()
        for first in range(0, len(batch), self._size):
            part = batch[first : first + self._size]
            await anyio.sleep_until(self._began + self._count / self._rate)
            self._count += len(part)
            yield part
