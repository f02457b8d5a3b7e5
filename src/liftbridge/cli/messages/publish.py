"""`liftbridge publish`: publishes one message, or all messages in a file or a pipe.

By default the name is a NATS subject, and every stream that records the subject gets the message. With
`--stream` it is a stream name, which allows choosing partitions and keeping many messages in flight; a
message without an ack is then resent and stored only once. With `--nats` the command sends plain NATS
messages and bypasses the Liftbridge server.

The first failure stops the command, once the acks of earlier messages have arrived. The error names the
failed message and counts the messages that were stored, were refused, or have an unknown outcome.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import stat
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from functools import cache, partial
from typing import TYPE_CHECKING, TypeAlias

from liftbridge.admin.deferred import anyio, lc, trio
from liftbridge.admin.errors import CommandError, ExitStatus, contains_exception, explain
from liftbridge.admin.formatting import as_json, plain
from liftbridge.admin.publishing.csv_dialect import separator_value
from liftbridge.admin.publishing.input_formats import (
    INPUT_FORMATS,
    MessageDefaults,
    NumberedInputMessage,
    PublishInputReader,
    RateLimiter,
    open_input,
    separator_variants,
)
from liftbridge.admin.publishing.text_input import known_encoding
from liftbridge.admin.values import (
    MAX_OFFSET,
    check_text,
    duration,
    header,
    raw_bytes,
    time_value,
)
from liftbridge.cli.common.output import CommandOutput, note
from liftbridge.cli.common.parsing import CommandParser, argument, integer
from liftbridge.cli.common.session import add_connection, completes, run, run_local
from liftbridge.util.progress import ProgressBar

if TYPE_CHECKING:
    from liftbridge.client import Ack, AckPolicy, Partitioner, PublishFuture

SentBatch: TypeAlias = "tuple[list[NumberedInputMessage], list[PublishFuture]]"
"""A batch of messages, with the future of each message's ack."""

_ACKS = ("leader", "all", "none")
_PARTITIONERS: dict[str, Callable[[], Partitioner]] = {
    "key": lambda: lc.by_key,
    "round-robin": lambda: lc.RoundRobin(),
}
_MAX_PENDING_BATCHES = 16  # sent batches whose acks have not been counted yet


def parser() -> argparse.ArgumentParser:
    top = CommandParser(
        prog="liftbridge publish",
        description="Publish a message on a NATS subject or to a stream. Without VALUE, publish each line "
        "of standard input.",
    )
    top.add_argument("name", type=argument(check_text), help="NATS subject, or a stream name with --stream")
    top.add_argument("value", nargs="?", help="the message; if omitted, messages are read from the input")
    top.add_argument(
        "--stream", "-s", action="store_true", help="treat NAME as a stream instead of a subject"
    )
    where = top.add_argument_group("to a stream")
    where.add_argument(
        "--partition",
        "-p",
        type=integer(0),
        metavar="N",
        help="partition to publish to (default: 0, or in a keyed stream that of the key)",
    )
    where.add_argument(
        "--partitioner", choices=_PARTITIONERS, help="choose each message's partition by key or round-robin"
    )
    where.add_argument(
        "--expected-offset",
        type=integer(0, MAX_OFFSET),
        metavar="N",
        help="store the message only if it gets this offset",
    )
    where.add_argument(
        "--at-least-once",
        action="store_true",
        help="also resend messages that were refused for a temporary reason",
    )
    what = top.add_argument_group("messages")
    what.add_argument("--key", "-k", metavar="KEY", help="message key")
    what.add_argument(
        "--key-separator",
        metavar="TEXT",
        help="split each line into key and value at this text; \\t is a tab",
    )
    what.add_argument(
        "--key-column",
        metavar="NAME",
        help="the column of the key with --input csv (default: key, if it exists); with --input json, "
        "publish each object unchanged, with the key in this field",
    )
    what.add_argument(
        "--separator",
        type=argument(separator_value),
        metavar="CHARACTER",
        help="what separates cells with --input csv; \\t is a tab (default: detected from the first rows)",
    )
    what.add_argument(
        "--unescape",
        action="store_true",
        help="with --input csv, remove the apostrophes that `liftbridge table` puts before formulas",
    )
    what.add_argument(
        "--header",
        action="append",
        default=[],
        type=argument(header),
        metavar="NAME=VALUE",
        help="add this header; may be repeated",
    )
    completes(
        what.add_argument("--file", metavar="FILE", help="read messages from FILE; - is standard input"),
        "file",
    )
    what.add_argument(
        "--input",
        choices=INPUT_FORMATS,
        help="input format: lines (default), NUL-terminated records, JSON objects as printed by `subscribe "
        "--json`, CSV with a header row, or the whole input as one message",
    )
    text = what.add_mutually_exclusive_group()
    text.add_argument(
        "--encoding",
        type=argument(known_encoding),
        metavar="NAME",
        help="encoding of the input, such as windows-1252; messages are published as UTF-8 (default: "
        "UTF-8, unless the input has a byte order mark)",
    )
    text.add_argument(
        "--exact",
        action="store_true",
        help="publish lines byte for byte, keeping byte order marks, carriage returns and blank lines",
    )
    later = top.add_argument_group("jobs of work queues").add_mutually_exclusive_group()
    later.add_argument(
        "--delay",
        type=argument(_delay),
        metavar="DURATION",
        help="deliver the job to workers after this delay, such as 10m",
    )
    later.add_argument(
        "--deliver-at",
        type=argument(_time),
        dest="delay",
        metavar="TIME",
        help="deliver the job to workers at this time",
    )
    what.add_argument("--rate", type=float, metavar="N", help="publish at most N messages per second")
    what.add_argument("--ack", choices=_ACKS, default="leader", help="ack policy (default: leader)")
    what.add_argument(
        "--verbose", "-v", action="store_true", help="print the offset of each stored message, even in a pipe"
    )
    plain_nats = top.add_argument_group("without a Liftbridge server")
    plain_nats.add_argument("--nats", metavar="URL", help="send plain NATS messages to this NATS server")
    login = "NATS credentials file, or a file with a line USER:PASSWORD"
    completes(plain_nats.add_argument("--nats-creds", metavar="FILE", help=login), "file")
    add_connection(top)
    top.set_defaults(run=_command)
    return top


def _delay(text: str) -> Mapping[str, bytes]:
    return lc.delayed(duration(text))


def _time(text: str) -> Mapping[str, bytes]:
    return lc.delayed(time_value(text))


def _command(options: argparse.Namespace) -> int:
    return run_local(options, partial(_check, options)) or _publish(options)


def _publish(options: argparse.Namespace) -> int:
    if options.nats is not None:
        return run_local(options, lambda: trio.run(_to_nats, options))
    # Reading input needs worker threads that Ctrl-C can abandon, and therefore Trio.
    action = _to_stream if options.stream else _to_subject
    return run(options, action, short=options.value is not None, streaming=True)


def _check(options: argparse.Namespace) -> None:
    for name in ("partition", "partitioner", "expected_offset", "at_least_once"):
        given = options.expected_offset is not None if name == "expected_offset" else getattr(options, name)
        if given and not options.stream:
            flag = "--" + name.replace("_", "-")
            raise CommandError(f"{flag} requires --stream: a subject has no partitions", ExitStatus.USAGE)
    wrong = ""
    if options.value is not None and (options.file is not None or options.input is not None):
        wrong = "a VALUE on the command line cannot be combined with --file or --input"
    elif options.value is not None and (options.encoding is not None or options.exact):
        wrong = "--encoding and --exact apply to input that is read, not to a VALUE on the command line"
    elif options.exact and options.input in ("json", "csv"):
        wrong = f"--exact applies to lines, and cannot be combined with --input {options.input}"
    elif options.key_column is not None and (options.input not in ("csv", "json") or options.key is not None):
        wrong = "--key-column requires --input csv or json, and cannot be combined with --key"
    elif (options.separator or options.unescape) and options.input != "csv":
        wrong = "--separator and --unescape require --input csv"
    elif options.key_separator is not None and options.input == "csv":
        wrong = "--key-separator applies to lines: name the key of CSV with --key-column"
    elif options.expected_offset is not None and options.value is None and options.input != "whole":
        wrong = "--expected-offset applies to one message: give its VALUE, or --input whole"
    elif options.partition is not None and options.partitioner is not None:
        wrong = "--partition cannot be combined with --partitioner: choose one"
    elif options.rate is not None and not options.rate > 0:
        wrong = f"--rate {options.rate:g}: the rate must be more than 0"
    elif options.key_separator is not None and (not options.key_separator or options.key is not None):
        wrong = "--key-separator must not be empty, and cannot be combined with --key"
    elif options.nats is not None and (options.stream or options.key is not None or options.header):
        wrong = "--nats sends plain NATS messages, and cannot be combined with --stream, --key or --header"
    elif options.nats is not None and options.delay:
        wrong = "a job delay is stored in a header, and --nats sends no headers: leave --nats out"
    elif options.nats is not None and "@" in options.nats:
        wrong = "everybody on this machine can see a secret in --nats: put it into a file for --nats-creds"
    if wrong:
        raise CommandError(wrong, ExitStatus.USAGE)


def _policy(options: argparse.Namespace) -> AckPolicy:
    return lc.AckPolicy[options.ack.upper()]


# -- to a stream ---------------------------------------------------------------------------------------


async def _to_stream(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
    partitioner: Partitioner | None = _PARTITIONERS[options.partitioner]() if options.partitioner else None
    if options.expected_offset is not None:
        async with aclosing(_messages(options)) as batches:
            async for batch in batches:
                message = batch[0].message
                if partitioner is None and message.key and message.partition is None:
                    message = _with_partition(message, await _default_partition(client, options.name, output))
                with output.warnings_as_notes():
                    ack = await client.publish(
                        options.name,
                        message.value,
                        key=message.key,
                        headers=message.headers,
                        partition=message.partition,
                        partitioner=partitioner,
                        ack_policy=_policy(options),
                        expected_offset=options.expected_offset,
                        at_least_once=options.at_least_once,
                    )
                print_ack(output, ack, options.name, wanted=options.verbose)
        return
    await _publish_pipelined(options, client, output, partitioner)


async def _publish_pipelined(
    options: argparse.Namespace, client: lc.Client, output: CommandOutput, partitioner: Partitioner | None
) -> None:
    """Publish the input with many messages in flight, and report how many were stored."""
    tally = PublishResultCounter(
        output, options.name, single=options.value is not None, verbose=options.verbose
    )
    sent, settled = anyio.create_memory_object_stream["SentBatch"](_MAX_PENDING_BATCHES)
    noted = partitioner is not None
    default = None
    # These formats name the partitions that the messages had in the stream that they come from.
    has_partitions = options.input in ("json", "csv") and options.partition is None
    keyed = await _is_keyed(client, options.name)
    warn = cache(output.note)
    by_key = has_partitions and keyed
    publishing = client.publisher(
        options.name,
        ack_policy=_policy(options),
        partitioner=partitioner,
        at_least_once=options.at_least_once,
    )
    with tally.interruptible():
        async with publishing as publisher, settled, anyio.create_task_group() as tasks:
            tasks.start_soon(tally.settle, settled)
            async with sent, aclosing(_messages(options)) as batches:
                while batch := await tally.next_batch(batches):
                    if not noted and any(entry.message.partition is None for entry in batch):
                        noted = True
                        default = await _default_partition(client, options.name, output)
                    if keyed and not all(entry.message.key for entry in batch):
                        warn(_missing_key_note(options.name))
                    futures = await publisher.send_batch(
                        [_with_partition(entry.message, default, by_key=by_key) for entry in batch]
                    )
                    await sent.send((batch, futures))
    tally.maybe_lost = publisher.maybe_lost
    tally.end()


def _with_partition(message: lc.Outgoing, default: int | None, *, by_key: bool = False) -> lc.Outgoing:
    """Give a message that has a key but no partition the default one explicitly.

    The client would otherwise log a warning that refers to Python arguments rather than to flags. With
    `by_key`, the key decides even if the message names a partition.
    """
    if message.key and (by_key or message.partition is None):
        return message._replace(partition=default)
    return message


def _missing_key_note(stream: str) -> str:
    return (
        f"stream {stream} is keyed, and `get` and `history` will not find messages without a key; give one "
        "with --key, --key-column or --key-separator"
    )


async def _is_keyed(client: lc.Client, name: str) -> bool:
    with contextlib.suppress(lc.RpcError):  # the publish itself will report the error
        return (await client.stream(name)).keyed
    return False


async def _default_partition(client: lc.Client, name: str, output: CommandOutput) -> int | None:
    """Return None if keys choose the partition. Otherwise return 0, and warn if there are several."""
    with contextlib.suppress(lc.RpcError):  # the publish itself will report the error
        info = await client.stream(name)
        if info.keyed:
            return None
        count = len(info.partitions)
        if count > 1:
            output.note(
                f"publishing to partition 0 of {count} of stream {name}; --partitioner key or round-robin "
                "uses all of them, --partition N another"
            )
    return 0


@dataclass
class PublishResultCounter:
    """The counts of stored, refused and unacknowledged messages of one `publish` command."""

    output: CommandOutput
    name: str
    single: bool = False
    verbose: bool = False
    stored: int = 0
    duplicates: int = 0
    """Messages that the stream deduplicated by their Nats-Msg-Id. They are included in `stored`."""
    refused: int = 0
    unknown: int = 0
    unacked: int = 0
    """Messages sent with the ack policy NONE."""
    maybe_lost: int = 0
    """How many of the `unacked` messages may be lost, because they were refused or their RPC failed."""
    first_failure: tuple[int, Exception] | None = None
    input_error: CommandError | None = None
    _reading: anyio.CancelScope | None = None

    async def next_batch(
        self, batches: AsyncIterator[list[NumberedInputMessage]]
    ) -> list[NumberedInputMessage]:
        """Return the next batch to publish, or an empty list at the end of the input or after a failure.

        A failed publish cancels only the reading of input, so `settle` still counts every batch that was
        already sent.
        """
        batch: list[NumberedInputMessage] = []
        if self.first_failure is None:
            with anyio.CancelScope() as self._reading:
                try:
                    batch = await anext(batches, [])
                except CommandError as error:
                    self.input_error = error
            self._reading = None
        return batch if self.first_failure is None else []

    async def settle(self, batches: AsyncIterator[SentBatch]) -> None:
        """Await and count the result of each message. The first failure cancels the reading of the input."""
        async for entries, futures in batches:
            acks: list[Ack] = []
            for entry, future in zip(entries, futures, strict=True):
                try:
                    self.count(await future, acks)
                except lc.LiftbridgeError as error:
                    self.failed(entry.number, error)
                    if self._reading is not None:
                        self._reading.cancel()
            await self.print_acks(acks)

    def count(self, ack: Ack | None, acks: list[Ack]) -> None:
        """Count a message that was stored, or that was sent with the ack policy NONE."""
        if ack is None:
            self.unacked += 1
        else:
            self.stored += 1
            self.duplicates += ack.duplicate
            acks.append(ack)

    def failed(self, number: int, error: Exception) -> None:
        """Count a message that was refused or whose outcome is unknown."""
        self.first_failure = self.first_failure or (number, error)
        if isinstance(error, lc.UnknownOutcomeError):
            self.unknown += 1
        else:
            self.refused += 1

    async def print_acks(self, acks: Sequence[Ack]) -> None:
        """Print acks if --json or --verbose was given, or if there is only a single message."""
        if self.single:  # on asyncio, a blocked worker thread would keep the process from exiting
            for ack in acks:
                print_ack(self.output, ack, self.name, wanted=self.verbose)
        elif self.output.as_json and acks:
            await self.output.stream(b"".join(as_json(_document(ack)) for ack in acks))
        elif self.verbose and acks:
            lines = "".join(f"{_ack_line(ack)}\n" for ack in acks)
            await self.output.stream(lines.encode(errors="backslashreplace"))
        await anyio.lowlevel.checkpoint()

    @contextlib.contextmanager
    def interruptible(self) -> Iterator[None]:
        """Print the counts so far if Ctrl-C interrupts the block."""
        try:
            yield
        except BaseException as error:
            if contains_exception(error, KeyboardInterrupt) and not self.single:
                self.output.note(f"interrupted: {self._counts()}, and perhaps some of the next messages")
            raise

    def end(self) -> None:
        """Print the summary. Raises CommandError if a message failed or the input was invalid."""
        if self.first_failure is not None:
            number, error = self.first_failure
            status, text = explain(error) or (ExitStatus.FAILED, str(error))
            if not self.single:
                text = f"message {number}: {text} ({self._counts()})"
            raise CommandError(text, status)
        if self.input_error is not None:
            raise CommandError(f"{self.input_error} ({self._counts()})", self.input_error.status)
        if self.maybe_lost:
            text = f"up to {self.maybe_lost} of {self.unacked} messages are lost"
            raise CommandError(
                f"{text}; with --ack leader, failed requests are retried and refused messages are reported"
            )
        if self.duplicates and not self.single:
            self.output.note(
                f"{self.duplicates} of {self.stored} messages not stored again: the stream has messages with "
                "the same Nats-Msg-Id"
            )
        if not self.single and self.output.terminal and not self.output.as_json:
            self.output.line(self._counts())

    def _counts(self) -> str:
        parts = [f"{self.stored - self.duplicates} stored"]
        if self.duplicates:
            parts.append(f"{self.duplicates} stored before")
        if self.unacked:
            parts = [f"{self.unacked} sent"]
        if self.refused:
            parts.append(f"{self.refused} not stored")
        if self.unknown:
            parts.append(f"{self.unknown} perhaps stored")
        return ", ".join(parts)


def print_ack(output: CommandOutput, ack: Ack | None, name: str, *, wanted: bool) -> None:
    if ack is None:
        output.document({"stream": name, "sent": True})
        return
    if output.terminal or wanted:
        output.line(_ack_line(ack))
    output.document(_document(ack))


def _ack_line(ack: Ack) -> str:
    # The ack of a publish to a subject does not include the partition.
    place = f", partition {ack.partition}" if ack.partition > 0 else ""
    before = " before" if ack.duplicate else ""
    return f"stored{before} in {plain(ack.stream)}{place} at offset {ack.offset}"


def _document(ack: Ack) -> dict[str, object]:
    document: dict[str, object] = {"stream": ack.stream, "offset": ack.offset, "subject": ack.subject}
    if ack.partition >= 0:
        document["partition"] = ack.partition
    if ack.duplicate:
        document["duplicate"] = True
    return document | {"timestamp": ack.reception_timestamp}


# -- to a subject --------------------------------------------------------------------------------------


async def _to_subject(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
    """Publish to a subject with one call per message, since there is no batch call and order must be kept."""
    tally = PublishResultCounter(
        output, options.name, single=options.value is not None, verbose=options.verbose
    )
    checked = tally.single
    try:
        with tally.interruptible():
            async with aclosing(_messages(options)) as batches:
                async for batch in batches:
                    for _, message in batch:
                        acks: list[Ack] = []
                        ack = await client.publish_to_subject(
                            options.name,
                            message.value,
                            key=message.key,
                            headers=message.headers,
                            ack_policy=_policy(options),
                        )
                        tally.count(ack, acks)
                        await tally.print_acks(acks)
                        if ack is not None and not (message.key or checked):
                            checked = True
                            await _note_missing_key(client, ack.stream, options.name, output)
    except lc.LiftbridgeError as error:
        number = tally.stored + tally.unacked + 1
        if isinstance(error, lc.DeadlineExceededError):
            text = await _explain_missing_ack(client, options.name)
            tally.failed(number, CommandError(text, ExitStatus.TIMED_OUT))
        else:
            tally.failed(number, error)
    except CommandError as error:
        tally.input_error = error
    tally.end()


async def _note_missing_key(client: lc.Client, stream: str, subject: str, output: CommandOutput) -> None:
    """Warn if the stream is keyed, unless it records the subject by a wildcard, which may supply the key."""
    with contextlib.suppress(lc.RpcError):
        info = await client.stream(stream)
        if info.keyed and subject in info.subjects:
            output.note(_missing_key_note(stream))


async def _explain_missing_ack(client: lc.Client, subject: str) -> str:
    """Return the likely reason why a message published to a subject got no ack."""
    with contextlib.suppress(lc.RpcError):
        stream = await client.stream(subject)
        if subject not in stream.subjects:
            return (
                f"no ack came: {subject!r} is the name of a stream, which records the subject "
                f"{' and '.join(map(repr, stream.subjects))}; publish on that, or to the stream with --stream"
            )
    return (
        f"no ack came for the message published on {subject!r}; perhaps no stream records the subject "
        "(`liftbridge stream list`), or the stream that records it is paused or read-only"
    )


# -- to NATS -------------------------------------------------------------------------------------------


async def _to_nats(options: argparse.Namespace) -> None:
    from liftbridge.admin.publishing import nats as publish_nats  # nats-py is slow to import

    tally = PublishResultCounter(
        CommandOutput(as_json=options.json), options.name, single=options.value is not None
    )
    async with aclosing(_messages(options)) as batches:
        values = ([entry.message.value for entry in batch] async for batch in batches)
        sent = await publish_nats.publish(options.nats, options.nats_creds, options.name, values)
    if not tally.single and tally.output.terminal:
        tally.output.line(f"{sent} sent")
    tally.output.document({"subject": options.name, "sent": sent})


# -- messages ------------------------------------------------------------------------------------------


async def _messages(options: argparse.Namespace) -> AsyncGenerator[list[NumberedInputMessage], None]:
    """Yield batches of input messages at the requested rate, with a progress bar for a regular file."""
    headers: Mapping[str, bytes] = dict(options.header) | (options.delay or {})
    separators = () if options.key_separator is None else separator_variants(options.key_separator)
    defaults = MessageDefaults(raw_bytes(options.key or ""), headers, options.partition, separators)
    if options.value is not None:
        if options.value == "-":
            note("the message is a dash; leave it out to publish standard input")
        yield [NumberedInputMessage(1, defaults.outgoing(raw_bytes(options.value), "VALUE"))]
        return
    name = "standard input" if options.file in (None, "-") else options.file
    async with open_input(options.file) as descriptor:
        if os.isatty(descriptor):
            note("reading one message per line from the terminal; press Ctrl-D to finish")
        status = os.fstat(descriptor)
        size = status.st_size if stat.S_ISREG(status.st_mode) else 0
        reader = partial(
            PublishInputReader,
            descriptor,
            name,
            options.input or "lines",
            defaults,
            cache(note),  # each warning appears once
            encoding=options.encoding,
            exact=options.exact,
            key_column=options.key_column,
            separator=options.separator,
            unescape=options.unescape,
        )
        if options.input is None and name.lower().endswith((".csv", ".tsv")):
            note(f"each line of {name} is published as it is; --input csv reads its header and columns")
        if options.input == "csv" and size:
            # Check the whole file first, because a wrong row often shows that the earlier ones were misread.
            start = os.lseek(descriptor, 0, os.SEEK_CUR)
            async for _ in reader().batches():
                pass
            os.lseek(descriptor, start, os.SEEK_SET)
        source = reader()
        found = False
        pace = RateLimiter(options.rate)
        with ProgressBar(size, f"publishing {plain(name)}", wanted=size > 0) as progress:
            async for batch in source.batches():
                found = True
                async for part in pace.parts(batch):
                    yield part
                progress.update(source.bytes_read)
    if source.blank:
        note(f"{source.blank} blank lines were skipped; --exact publishes them as empty messages")
    if not found:
        note(f"{name} has no messages: nothing was sent")
