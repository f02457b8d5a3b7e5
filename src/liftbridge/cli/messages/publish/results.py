"""Counts and prints what became of published messages: stored, refused, or unknown."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Iterator, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from liftbridge.admin.deferred import anyio, lc
from liftbridge.admin.errors import CommandError, ExitStatus, contains_exception, explain
from liftbridge.admin.formatting import as_json, plain
from liftbridge.cli.common.output import CommandOutput

if TYPE_CHECKING:
    from liftbridge.client import Ack, Outgoing, PublishFuture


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

    async def next_batch(self, batches: AsyncIterator[list[Outgoing]]) -> list[Outgoing]:
        """Return the next batch to publish, or an empty list at the end of the input or after a failure.

        A failed publish cancels only the reading of input, so `settle` still counts every batch that was
        already sent.
        """
        batch: list[Outgoing] = []
        if self.first_failure is None:
            with anyio.CancelScope() as self._reading:
                try:
                    batch = await anext(batches, [])
                except CommandError as error:
                    self.input_error = error
            self._reading = None
        return batch if self.first_failure is None else []

    async def settle(self, batches: AsyncIterator[list[PublishFuture]]) -> None:
        """Await and count the result of each message. The first failure cancels the reading of the input."""
        needs_acks = self.single or self.verbose or self.output.as_json
        number = 0
        async for futures in batches:
            acks: list[Ack] = []
            for future in futures:
                number += 1
                if not needs_acks and future._is_newly_stored():
                    self.stored += 1
                    continue
                try:
                    self.count(await future, acks)
                except lc.LiftbridgeError as error:
                    self.failed(number, error)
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
        is_unknown = isinstance(error, CommandError) and error.status is ExitStatus.UNKNOWN_OUTCOME
        if is_unknown or isinstance(error, lc.UnknownOutcomeError):
            self.unknown += 1
        else:
            self.refused += 1

    async def print_acks(self, acks: Sequence[Ack]) -> None:
        """Print acks if --json or --verbose was given, or if there is only a single message."""
        if self.single:  # on asyncio, a blocked worker thread would keep the process from exiting
            for ack in acks:
                print_ack(self.output, ack, self.name, verbose=self.verbose)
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


def print_ack(output: CommandOutput, ack: Ack | None, name: str, *, verbose: bool) -> None:
    if ack is None:
        output.document({"stream": name, "sent": True})
        return
    if output.terminal or verbose:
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


def missing_key_note(stream: str) -> str:
    return (
        f"stream {stream} is keyed, and `get` and `history` will not find messages without a key; give one "
        "with --key, --key-column or --key-separator"
    )
