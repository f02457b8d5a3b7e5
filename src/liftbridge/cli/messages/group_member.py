"""`liftbridge subscribe --group`: prints the messages of a group member, or gives them to a program.

Invariants:
- The next batch is requested only after the last was printed or its program succeeded, because the request
  marks it as handled. Messages that the filters skip count as handled with their batch.
- A failed batch is retried only while the member has all its partitions. Otherwise the member leaves without
  committing it and joins again, so that each partition continues from the group's position.
- With `--until-end`, the ends of all partitions are fetched once, before the member joins. They also apply to
  partitions that it gets in a rebalance, and it waits for those that another member has yet to hand over.
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager
from functools import partial
from typing import TYPE_CHECKING

from liftbridge.admin.deferred import lc, trio
from liftbridge.admin.errors import CommandError, ExitStatus
from liftbridge.admin.reading.subscriptions import LastNStartPosition
from liftbridge.admin.values import check_text, seconds
from liftbridge.cli.common.output import CommandOutput
from liftbridge.cli.common.parsing import argument, integer
from liftbridge.cli.messages.batch_program import BatchProgram
from liftbridge.cli.messages.filters import SubscribeCommandFilter
from liftbridge.cli.messages.formats import formatter_of
from liftbridge.util.backoff import ExponentialBackoff

if TYPE_CHECKING:
    from liftbridge.client import Message, StartPosition

_DEFAULT_BATCH_SIZE = 1000
_FIRST_BACKOFF = 0.5  # seconds
_MAX_BACKOFF = 30.0
# Options that conflict with --group, because the consumer group decides what each member reads.
_NOT_WITH_GROUP = ("partition", "all_partitions", "reverse", "resume", "read_replica", "follow")


def add_group_flags(parser: argparse.ArgumentParser) -> None:
    flags = parser.add_argument_group("consumer group")
    flags.add_argument(
        "--group",
        "-g",
        type=argument(check_text),
        metavar="ID",
        help="read as a member of this consumer group, continuing from the group's position; with "
        "--until-end, leave once the member's partitions are handled up to their current ends; output that "
        "is left unread in a pipe counts as handled",
    )
    flags.add_argument(
        "--exec",
        metavar="PROGRAM",
        help="with --group, run this shell command with each batch on its standard input; commit the batch "
        "if it exits with 0, and otherwise retry",
    )
    flags.add_argument(
        "--batch-size",
        type=integer(1),
        metavar="N",
        help=f"give --exec at most N messages at a time (default: {_DEFAULT_BATCH_SIZE})",
    )
    flags.add_argument(
        "--batch-wait",
        type=argument(seconds),
        metavar="SECONDS",
        help="wait this long for a batch of --exec to fill (default: do not wait)",
    )


def group_flags_problem(options: argparse.Namespace) -> str | None:
    """Return what is wrong with the flags of `add_group_flags`, or None."""
    if options.exec is None:
        if options.batch_size or options.batch_wait:
            return "--batch-size and --batch-wait need --exec PROGRAM"
    elif options.group is None:
        return "--exec needs --group ID, which stores how far the program has got"
    elif not options.exec.strip():
        return "--exec is empty, which would skip every message; name a program"
    return None


async def subscribe_as_member(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
    """Handle the messages of the partitions that the group assigns to this member."""
    start = _start_of_group(options)
    filters = SubscribeCommandFilter(options)
    handler = _BatchHandler(options, filters, output)
    await client.stream(options.stream)  # fail if the stream is missing, since the group would wait for it
    ends = None if options.stop is None else await client._stream_ends(options.stream)
    if options.exec is None and output.is_pipe():
        output.note(
            "messages count as handled once they are in the pipe, even if they are never read; "
            "--exec PROGRAM commits them only after the program has succeeded"
        )
    membership: AbstractAsyncContextManager[lc.Consumer]
    while not handler.is_done:
        if ends is None:
            membership = client.consumer(
                options.group,
                streams=[options.stream],
                start=start,
                subjects=filters.subjects,
                keys=filters.keys,
                headers=filters.headers,
            )
        else:
            membership = client._consumer_until(ends, options.group, start=start, only=filters.in_server)
        async with membership as consumer:
            await handler.consume(consumer)
            assigned = consumer.assignments.get(options.stream, ())
        if ends is not None and handler.is_at_end and (others := ends.by_partition.keys() - assigned):
            output.note(
                f"other members of the group have {len(others)} of the {len(ends.by_partition)} partitions, "
                "which may have unhandled messages; `liftbridge group describe` shows them"
            )


class _BatchHandler:
    """Passes batches to standard output or the program, and counts down `--count`."""

    def __init__(
        self, options: argparse.Namespace, filters: SubscribeCommandFilter, output: CommandOutput
    ) -> None:
        self.is_at_end = False  # the member has handled its partitions as far as --until-end asks
        self._remaining: int | None = options.count
        self._filters = filters
        self._output = output
        self._format = formatter_of(options, several=True)
        self._program = None if options.exec is None else BatchProgram(options.exec, output.note)
        # Messages are printed singly, so that the run after an interruption repeats at most one.
        self._batch_size: int = 1 if options.exec is None else options.batch_size or _DEFAULT_BATCH_SIZE
        self._batch_wait: float = options.batch_wait or 0.0
        self._backoff = ExponentialBackoff(_FIRST_BACKOFF, _MAX_BACKOFF)

    @property
    def is_done(self) -> bool:
        return self.is_at_end or self._remaining == 0

    async def consume(self, consumer: lc.Consumer) -> None:
        """Handle batches until `--count` or `--until-end` is reached, or the member has to join again."""
        while not self.is_done:
            # A batch is committed as a whole, so it must not extend beyond --count.
            size = min(self._batch_size, self._remaining or self._batch_size)
            batch = await consumer.batch(max_messages=size, max_wait=self._batch_wait)
            self.is_at_end = not batch
            matching = [message for message in batch if self._filters.matches(message)]
            if not matching:
                continue
            if self._program is None:
                await self._output.stream(b"".join(map(self._format, matching)))
            elif not await self._run_with_retries(self._program, consumer, matching):
                return
            if self._remaining is not None:
                self._remaining -= len(matching)
        await self._commit(consumer)

    async def _run_with_retries(
        self, program: BatchProgram, consumer: lc.Consumer, batch: Sequence[Message]
    ) -> bool:
        """Run the program until it succeeds. Return False if the member loses a partition of the batch."""
        data = b"".join(map(self._format, batch))
        first = batch[0]
        partitions = {message.partition for message in batch}
        while failure := await program.run(data, partial(self._commit, consumer)):
            delay = self._backoff.next_delay()
            self._output.note(
                f"the program {failure}; the batch of {len(batch)} that begins at offset {first.offset} of "
                f"partition {first.partition} is not committed; retrying in {delay:g} s"
            )
            await trio.sleep(delay)
            if not partitions.issubset(consumer.assignments.get(first.stream, ())):
                self._output.note(
                    "this member no longer has all partitions of the failed batch; "
                    "joining again to continue from the group's position"
                )
                return False
        self._backoff.reset()
        return True

    async def _commit(self, consumer: lc.Consumer) -> None:
        """Store the position. Tolerate a lost partition, and an outage if another commit will follow."""
        try:
            await consumer.checkpoint()
        except lc.RpcError as error:
            outage = isinstance(error, (lc.UnavailableError, lc.DeadlineExceededError))
            if not (error.code is lc.StatusCode.ABORTED or (outage and not self.is_done)):
                raise
            self._output.note(f"the last batch may be delivered again, as its commit failed: {error.message}")


def _start_of_group(options: argparse.Namespace) -> StartPosition:
    """Return the start position for partitions in which the group has no position. Raises CommandError."""
    if options.stop not in (None, "latest"):
        text = "--to with an offset or a time cannot be used with --group; --until-end and --count can"
        raise CommandError(text, ExitStatus.USAGE)
    for name in _NOT_WITH_GROUP:
        if getattr(options, name):
            flag = "--" + name.replace("_", "-")
            text = f"{flag} cannot be used with --group: the group decides what this member reads"
            raise CommandError(text, ExitStatus.USAGE)
    if isinstance(options.start, LastNStartPosition):
        raise CommandError("--group cannot be combined with --last or --from -N", ExitStatus.USAGE)
    if options.start == "latest_per_key":
        raise CommandError("--group cannot be combined with --from latest-per-key", ExitStatus.USAGE)
    return "earliest" if options.start is None else options.start
