"""`liftbridge publish`: publishes one message, or all messages in a file or a pipe.

By default the name is a NATS subject, and all streams that record it get the message. With `--stream` it is
the name of a stream, which permits partitions and many messages in flight. With `--nats` the command sends
plain NATS messages like any NATS client, without the server.

A failure ends the command. It waits for the acks of earlier messages. The error names the failed line, and
the numbers of messages that are stored, refused, and unknown. With `--stream`, a message without an ack is
sent again and stored once.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import stat
import sys
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from datetime import datetime, timezone
from functools import partial
from typing import TYPE_CHECKING, TypeAlias

from liftbridge.cli.common.deferred import anyio, lc, trio
from liftbridge.cli.common.exits import CommandError, Exit, ended_by, explain
from liftbridge.cli.common.output import Output, as_json, note, plain
from liftbridge.cli.common.session import Parser, add_connection, completes, ending, run
from liftbridge.cli.common.values import (
    MAX_OFFSET,
    argument,
    check_text,
    duration,
    header,
    moment,
    raw_bytes,
    unix_time,
    whole,
)
from liftbridge.cli.publishing.input_formats import FORMS, Defaults, Numbered, Source, spellings
from liftbridge.cli.publishing.text_input import known_encoding
from liftbridge.util.progress import ProgressBar

if TYPE_CHECKING:
    from liftbridge.client import Ack, AckPolicy, Partitioner, PublishFuture

Sent: TypeAlias = "tuple[list[Numbered], list[PublishFuture]]"
"""Messages, and what becomes of each."""

_ACKS = ("leader", "all", "none")
_PARTITIONERS: dict[str, Callable[[], Partitioner]] = {
    "key": lambda: lc.by_key,
    "round-robin": lambda: lc.RoundRobin(),
}
_SLICES = 20  # of a second, in which a rate is kept
_QUEUE = 16  # batches whose acks are waited for, beside what the publisher bounds


def parser() -> argparse.ArgumentParser:
    top = Parser(
        prog="liftbridge publish",
        description="Publish a message on a NATS subject or to a stream. Without VALUE, the lines of "
        "standard input.",
    )
    top.add_argument("name", type=argument(check_text), help="NATS subject, or with --stream a stream")
    top.add_argument("value", nargs="?", help="the message; left out, messages are read")
    top.add_argument("--stream", "-s", action="store_true", help="NAME is a stream")
    where = top.add_argument_group("to a stream")
    where.add_argument("--partition", "-p", type=whole(0), metavar="N", help="(default: 0)")
    where.add_argument("--partitioner", choices=_PARTITIONERS, help="what chooses the partition")
    where.add_argument(
        "--expected-offset", type=whole(0, MAX_OFFSET), metavar="N", help="store it only at this offset"
    )
    where.add_argument(
        "--at-least-once", action="store_true", help="also send refused messages again if the reason may pass"
    )
    what = top.add_argument_group("messages")
    what.add_argument("--key", "-k", metavar="KEY", help="the key")
    what.add_argument(
        "--key-separator",
        metavar="TEXT",
        help="what comes before this in a line is the key, the rest the value; \\t is a tab",
    )
    what.add_argument(
        "--header",
        action="append",
        default=[],
        type=argument(header),
        metavar="NAME=VALUE",
        help="may be repeated",
    )
    completes(
        what.add_argument("--file", metavar="FILE", help="read messages from FILE; - is standard input"),
        "file",
    )
    what.add_argument(
        "--input",
        choices=FORMS,
        help="what is read: lines (default), records that end with NUL, JSON objects as `subscribe --json` "
        "prints them, or the whole as one message",
    )
    text = what.add_mutually_exclusive_group()
    text.add_argument(
        "--encoding",
        type=argument(known_encoding),
        metavar="NAME",
        help="encoding of what is read, such as windows-1252; it is published as UTF-8 (default: UTF-8, or "
        "what a byte order mark says)",
    )
    text.add_argument(
        "--exact",
        action="store_true",
        help="publish the bytes of lines as they are, with byte order marks, carriage returns and blank "
        "lines",
    )
    later = top.add_argument_group("jobs of work queues").add_mutually_exclusive_group()
    later.add_argument(
        "--delay", type=argument(_delay), metavar="DURATION", help="workers get it so much later, such as 10m"
    )
    later.add_argument(
        "--deliver-at", type=argument(_time), dest="delay", metavar="TIME", help="workers get it at this time"
    )
    what.add_argument("--rate", type=float, metavar="N", help="messages in a second, at most")
    what.add_argument("--ack", choices=_ACKS, default="leader", help="what is waited for (default: leader)")
    what.add_argument(
        "--verbose", "-v", action="store_true", help="print where each message is stored, also in a pipe"
    )
    plain_nats = top.add_argument_group("without a Liftbridge server")
    plain_nats.add_argument("--nats", metavar="URL", help="send plain NATS messages to this NATS server")
    login = "credentials for it, or a line USER:PASSWORD"
    completes(plain_nats.add_argument("--nats-creds", metavar="FILE", help=login), "file")
    add_connection(top)
    top.set_defaults(run=_command)
    return top


def _delay(text: str) -> Mapping[str, bytes]:
    """The header for --delay."""
    return lc.delayed(duration(text))


def _time(text: str) -> Mapping[str, bytes]:
    """The header for --deliver-at."""
    return lc.delayed(unix_time(text) if text.startswith("@") else moment(text, datetime.now(timezone.utc)))


def _command(options: argparse.Namespace) -> int:
    return ending(options, partial(_check, options)) or _publish(options)


def _publish(options: argparse.Namespace) -> int:
    if options.nats is not None:
        return ending(options, lambda: trio.run(_to_nats, options))
    # Reading takes threads that Ctrl-C can leave behind, as Trio has them.
    return run(options, _to_stream if options.stream else _to_subject, short=options.value is not None)


def _check(options: argparse.Namespace) -> None:
    for name in ("partition", "partitioner", "expected_offset", "at_least_once"):
        if getattr(options, name) and not options.stream:
            flag = "--" + name.replace("_", "-")
            raise CommandError(f"{flag} goes with --stream: a subject has no partitions", Exit.USAGE)
    wrong = ""
    if options.value is not None and (options.file is not None or options.input is not None):
        wrong = "there is a VALUE on the command line, so nothing is read: leave it or --file and --input out"
    elif options.value is not None and (options.encoding is not None or options.exact):
        wrong = "--encoding and --exact are about what is read, and there is a VALUE on the command line"
    elif options.exact and options.input == "json":
        wrong = "--exact is about lines: the bytes of JSON are no message"
    elif options.expected_offset is not None and options.value is None and options.input != "whole":
        wrong = "--expected-offset is of one message: give its VALUE, or --input whole"
    elif options.partition is not None and options.partitioner is not None:
        wrong = "--partition says where messages go, so there is nothing for a --partitioner to choose"
    elif options.rate is not None and not options.rate > 0:
        wrong = f"--rate {options.rate:g}: nothing would ever be sent; give it more than 0"
    elif options.key_separator is not None and (not options.key_separator or options.key is not None):
        wrong = "--key-separator needs a text, and no --key beside it"
    elif options.nats is not None and (options.stream or options.key is not None or options.header):
        wrong = "a plain NATS message has neither stream nor key nor headers here: leave --nats or them out"
    elif options.nats is not None and options.delay:
        wrong = "a delay is a header, which --nats does not send: leave --nats out"
    elif options.nats is not None and "@" in options.nats:
        wrong = "everybody on this machine can see a secret in --nats: put it into a file for --nats-creds"
    if wrong:
        raise CommandError(wrong, Exit.USAGE)


def _policy(options: argparse.Namespace) -> AckPolicy:
    return lc.AckPolicy[options.ack.upper()]


# -- to a stream ---------------------------------------------------------------------------------------


async def _to_stream(options: argparse.Namespace, client: lc.Client, output: Output) -> None:
    partitioner: Partitioner | None = _PARTITIONERS[options.partitioner]() if options.partitioner else None
    if options.expected_offset is not None:
        async for batch in _messages(options):
            message = _placed(batch[0].message, partitioner)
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
            _tell(output, ack, options.name, wanted=options.verbose)
        return
    await _in_flight(options, client, output, partitioner)


async def _in_flight(
    options: argparse.Namespace, client: lc.Client, output: Output, partitioner: Partitioner | None
) -> None:
    """Publish whatever is read with many messages on their way, and tell what became of them."""
    outcome = Outcome(output, options.name, single=options.value is not None, verbose=options.verbose)
    sent, settled = anyio.create_memory_object_stream["Sent"](_QUEUE)
    noted = partitioner is not None
    publishing = client.publisher(
        options.name,
        ack_policy=_policy(options),
        partitioner=partitioner,
        at_least_once=options.at_least_once,
    )
    with outcome.interruptible():
        async with publishing as publisher, settled, anyio.create_task_group() as tasks:
            tasks.start_soon(outcome.settle, settled)
            async with sent, aclosing(_messages(options)) as batches:
                while batch := await outcome.next_batch(batches):
                    if not noted and any(entry.message.partition is None for entry in batch):
                        noted = True
                        await _tell_default(client, options.name, output)
                    futures = await publisher.send_batch(
                        [_placed(entry.message, partitioner) for entry in batch]
                    )
                    await sent.send((batch, futures))
    outcome.maybe_lost = publisher.maybe_lost
    outcome.end()


def _placed(message: lc.Outgoing, partitioner: Partitioner | None) -> lc.Outgoing:
    """Name the default partition, so that the client does not warn in terms of its own arguments."""
    by_default = message.key and message.partition is None and partitioner is None
    return message._replace(partition=0) if by_default else message


async def _tell_default(client: lc.Client, name: str, output: Output) -> None:
    """Say that messages go to one partition of several."""
    with contextlib.suppress(lc.RpcError):  # publishing says what is wrong
        count = len((await client.stream(name)).partitions)
        if count > 1:
            output.note(
                f"publishing to partition 0 of {count} of stream {name}; --partitioner key or round-robin "
                "uses all of them, --partition N another"
            )


@dataclass
class Outcome:
    """What became of the messages of a run."""

    output: Output
    name: str
    single: bool = False
    verbose: bool = False
    stored: int = 0
    repeated: int = 0
    """Not stored again: the stream knows their ids. `stored` counts them too."""
    refused: int = 0
    unknown: int = 0
    unsettled: int = 0
    """Sent with the policy NONE: nobody tells."""
    maybe_lost: int = 0
    """Of those: refused, or sent on a call that broke. The client has logged why."""
    first: tuple[int, lc.LiftbridgeError] | None = None
    wrong_input: CommandError | None = None
    _reading: anyio.CancelScope | None = None

    async def next_batch(self, batches: AsyncIterator[list[Numbered]]) -> list[Numbered]:
        """The next messages to publish; none at the end of the input, or as soon as one has failed.

        Only the reading is broken off by a failure: what is handed to the publisher is handed to `settle`.
        """
        batch: list[Numbered] = []
        if self.first is None:
            with anyio.CancelScope() as self._reading:
                try:
                    batch = await anext(batches, [])
                except CommandError as error:
                    self.wrong_input = error
            self._reading = None
        return batch if self.first is None else []

    async def settle(self, batches: AsyncIterator[Sent]) -> None:
        """Take what becomes of each message; the first failure ends the reading."""
        async for entries, futures in batches:
            acks: list[Ack] = []
            for entry, future in zip(entries, futures, strict=True):
                try:
                    self.count(await future, acks)
                except lc.LiftbridgeError as error:
                    self.failed(entry.number, error)
                    if self._reading is not None:
                        self._reading.cancel()
            await self.tell(acks)

    def count(self, ack: Ack | None, acks: list[Ack]) -> None:
        """A message was stored, or with the policy NONE sent."""
        if ack is None:
            self.unsettled += 1
        else:
            self.stored += 1
            self.repeated += ack.duplicate
            acks.append(ack)

    def failed(self, number: int, error: lc.LiftbridgeError) -> None:
        """A message was not stored, or nobody knows."""
        self.first = self.first or (number, error)
        if isinstance(error, lc.UnknownOutcomeError):
            self.unknown += 1
        else:
            self.refused += 1

    async def tell(self, acks: Sequence[Ack]) -> None:
        """Print acks: all of them as JSON or when it is wanted, that of a single message to people."""
        if self.output.as_json and acks:
            await self.output.stream(b"".join(as_json(_document(ack)) for ack in acks))
        elif self.single or self.verbose:
            for ack in acks:
                _tell(self.output, ack, self.name, wanted=self.verbose)
        await anyio.lowlevel.checkpoint()

    @contextlib.contextmanager
    def interruptible(self) -> Iterator[None]:
        """Say how far it came when Ctrl-C ends the block."""
        try:
            yield
        except BaseException as error:
            if ended_by(error, KeyboardInterrupt) and not self.single:
                self.output.note(f"interrupted: {self._counts()}, and perhaps some of the next messages")
            raise

    def end(self) -> None:
        """Say how it went. Raises CommandError when a message failed or the input was wrong."""
        if self.first is not None:
            number, error = self.first
            status, text = explain(error) or (Exit.FAILED, str(error))
            if not self.single:
                text = f"message {number}: {text} ({self._counts()})"
            raise CommandError(text, status)
        if self.wrong_input is not None:
            raise CommandError(f"{self.wrong_input} ({self._counts()})", self.wrong_input.status)
        if self.maybe_lost:
            text = f"up to {self.maybe_lost} of {self.unsettled} messages are lost"
            raise CommandError(
                f"{text}; --ack leader retries after a broken call, and names each refused message"
            )
        if self.repeated and not self.single:
            self.output.note(
                f"{self.repeated} of {self.stored} messages not stored again: the stream has messages with "
                "the same Nats-Msg-Id"
            )
        if not self.single and self.output.terminal and not self.output.as_json:
            self.output.line(self._counts())

    def _counts(self) -> str:
        parts = [f"{self.stored - self.repeated} stored"]
        if self.repeated:
            parts.append(f"{self.repeated} stored before")
        if self.unsettled:
            parts = [f"{self.unsettled} sent"]
        if self.refused:
            parts.append(f"{self.refused} not stored")
        if self.unknown:
            parts.append(f"{self.unknown} perhaps stored")
        return ", ".join(parts)


def _tell(output: Output, ack: Ack | None, name: str, *, wanted: bool) -> None:
    if ack is None:
        output.document({"stream": name, "sent": True})
        return
    if output.terminal or wanted:
        # A publish to a subject does not tell the partition.
        place = f", partition {ack.partition}" if ack.partition > 0 else ""
        before = " before" if ack.duplicate else ""
        output.line(f"stored{before} in {plain(ack.stream)}{place} at offset {ack.offset}")
    output.document(_document(ack))


def _document(ack: Ack) -> dict[str, object]:
    document: dict[str, object] = {"stream": ack.stream, "offset": ack.offset, "subject": ack.subject}
    if ack.partition >= 0:
        document["partition"] = ack.partition
    if ack.duplicate:
        document["duplicate"] = True
    return document | {"timestamp": ack.reception_timestamp}


# -- to a subject --------------------------------------------------------------------------------------


async def _to_subject(options: argparse.Namespace, client: lc.Client, output: Output) -> None:
    """One call a message: there is none for many, and their order is to be kept."""
    outcome = Outcome(output, options.name, single=options.value is not None, verbose=options.verbose)
    try:
        with outcome.interruptible():
            async for batch in _messages(options):
                for _, message in batch:
                    acks: list[Ack] = []
                    ack = await client.publish_to_subject(
                        options.name,
                        message.value,
                        key=message.key,
                        headers=message.headers,
                        ack_policy=_policy(options),
                    )
                    outcome.count(ack, acks)
                    await outcome.tell(acks)
    except lc.LiftbridgeError as error:
        number = outcome.stored + outcome.unsettled + 1
        if isinstance(error, lc.DeadlineExceededError):
            error = lc.DeadlineExceededError(error.code, await _why_no_ack(client, options.name))
        outcome.failed(number, error)
    except CommandError as error:
        outcome.wrong_input = error
    outcome.end()


async def _why_no_ack(client: lc.Client, subject: str) -> str:
    """What may be wrong when nobody acknowledges a message to a subject."""
    with contextlib.suppress(lc.RpcError):
        stream = await client.stream(subject)
        if subject not in stream.subjects:
            return (
                f"no ack came: {subject!r} is the name of a stream, which records the subject "
                f"{' and '.join(map(repr, stream.subjects))}; publish on that, or to the stream with --stream"
            )
    return (
        f"no ack came for what was published on {subject!r}; perhaps no stream records the subject "
        "(`liftbridge stream list`), or what records it is paused or read-only"
    )


# -- to NATS -------------------------------------------------------------------------------------------


async def _to_nats(options: argparse.Namespace) -> None:
    from liftbridge.cli.publishing import nats as publish_nats  # importing nats-py takes long

    outcome = Outcome(Output(as_json=options.json), options.name, single=options.value is not None)
    values = ([entry.message.value for entry in batch] async for batch in _messages(options))
    sent = await publish_nats.publish(options.nats, options.nats_creds, options.name, values)
    if not outcome.single and outcome.output.terminal:
        outcome.output.line(f"{sent} sent")
    outcome.output.document({"subject": options.name, "sent": sent})


# -- messages ------------------------------------------------------------------------------------------


async def _messages(options: argparse.Namespace) -> AsyncGenerator[list[Numbered], None]:
    """Batches of messages at the rate that is wanted, with a bar for a file."""
    headers: Mapping[str, bytes] = dict(options.header) | (options.delay or {})
    separators = () if options.key_separator is None else spellings(options.key_separator)
    defaults = Defaults(raw_bytes(options.key or ""), headers, options.partition, separators)
    if options.value is not None:
        yield [Numbered(1, defaults.outgoing(raw_bytes(options.value), "VALUE"))]
        return
    name = "standard input" if options.file in (None, "-") else options.file
    with _opened(options.file) as descriptor:
        if os.isatty(descriptor):
            note("reading messages from the terminal, a line each; Ctrl-D ends them")
        status = os.fstat(descriptor)
        size = status.st_size if stat.S_ISREG(status.st_mode) else 0
        source = Source(
            descriptor,
            name,
            options.input or "lines",
            defaults,
            encoding=options.encoding,
            exact=options.exact,
        )
        found = False
        pace = _Pace(options.rate)
        with ProgressBar(size, f"publishing {plain(name)}", wanted=size > 0) as progress:
            async for batch in source.batches():
                found = True
                async for part in pace.parts(batch):
                    yield part
                progress.update(source.bytes_read)
    if source.blank:
        note(f"{source.blank} blank lines were passed over; --exact publishes them as empty messages")
    if not found:
        note(f"{name} has no messages: nothing was sent")


@contextlib.contextmanager
def _opened(file: str | None) -> Iterator[int]:
    if file in (None, "-"):
        yield sys.stdin.fileno()
        return
    assert file is not None
    try:
        descriptor = os.open(file, os.O_RDONLY)
    except OSError as error:
        raise CommandError(f"{file}: {error.strerror}; check the path", Exit.USAGE) from error
    try:
        yield descriptor
    finally:
        os.close(descriptor)


class _Pace:
    """Parts of batches, at a rate: message n is not before n / rate."""

    def __init__(self, rate: float | None) -> None:
        self._rate = rate
        self._size = max(1, int((rate or 0) / _SLICES))
        self._began: float | None = None
        self._count = 0

    async def parts(self, batch: list[Numbered]) -> AsyncIterator[list[Numbered]]:
        """Parts of a batch, each when it is due."""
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
