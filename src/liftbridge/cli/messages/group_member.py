"""`liftbridge subscribe --group`: prints the messages of a group member, or gives them to a program.

Invariants:
- The next batch is requested only after the last was printed or fed to the program, because the request
  marks it as handled. Messages that the filters skip count as handled with their batch.
- With `--until-end`, the ends of all partitions are fetched once, before the member joins. They also apply to
  partitions that it gets in a rebalance, and it waits for those that another member has yet to hand over.
"""

from __future__ import annotations

import argparse
from functools import partial
from typing import TYPE_CHECKING

from liftbridge.admin.deferred import lc
from liftbridge.admin.errors import CommandError, ExitStatus
from liftbridge.admin.reading.subscriptions import LastNStartPosition
from liftbridge.admin.values import check_text, seconds
from liftbridge.cli.common.output import CommandOutput
from liftbridge.cli.common.parsing import argument, integer
from liftbridge.cli.messages.execution.feeder import ProgramFeeder
from liftbridge.cli.messages.filters import SubscribeCommandFilter
from liftbridge.cli.messages.formats import formatter_of
from liftbridge.protocol.group_window import MAX_BATCH_RECORDS

if TYPE_CHECKING:
    from liftbridge.client import StartPosition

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
        "if it exits with 0, and otherwise split it and retry the message that fails",
    )
    flags.add_argument(
        "--batch-size",
        type=integer(1),
        metavar="N",
        help="give --exec at most N messages at a time (default: from 1 to 1000, following the program's "
        "speed; 1000 with --batch-wait)",
    )
    flags.add_argument(
        "--batch-wait",
        type=argument(seconds),
        metavar="SECONDS",
        help="wait this long for a batch of --exec to fill (default: do not wait)",
    )
    flags.add_argument(
        "--dead-letters",
        action="store_true",
        help="copy a message to STREAM.dead and continue, if --exec fails on it three times and succeeds "
        "with another in between; up to 32 later messages are tried early for that, and --until-end fails "
        "if the partition ends first",
    )


def group_flags_problem(options: argparse.Namespace) -> str | None:
    """Return what is wrong with the flags of `add_group_flags`, or None."""
    if options.exec is None:
        if options.batch_size or options.batch_wait or options.dead_letters:
            return "--batch-size, --batch-wait and --dead-letters need --exec PROGRAM"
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
    if options.stop is None or options.stream.endswith("*"):
        await _check_stream(options, client)
    async with client.consumer(
        options.group,
        streams=[options.stream],
        start=start,
        stop=None if options.stop is None else "latest",
        subjects=filters.subjects,
        keys=filters.keys,
        headers=filters.headers,
    ) as consumer:
        if options.exec is None and output.is_pipe():
            output.note(
                "messages count as handled once they are in the pipe, even if they are never read; "
                "--exec PROGRAM commits them only after the program has succeeded"
            )
        feeder = None if options.exec is None else ProgramFeeder(options, client, consumer, output.note)
        await handler.consume(consumer, feeder)
        assigned = consumer.assignments.get(options.stream, ())
    partitions = consumer._partitions_at_start(options.stream) if consumer.at_stop else set()
    if others := partitions.difference(assigned):
        output.note(
            f"other members of the group have {len(others)} of the {len(partitions)} partitions, "
            "which may have unhandled messages; `liftbridge group describe` shows them"
        )


async def _check_stream(options: argparse.Namespace, client: lc.Client) -> None:
    """Fail if the stream is missing, for which a member without a stop would wait. A pattern may pass."""
    try:
        await client.stream(options.stream)
    except lc.NotFoundError:
        if not options.stream.endswith("*"):
            raise
        if options.exec is not None or options.stop is not None:
            text = "--exec and --until-end cannot be used with a pattern; name one stream"
            raise CommandError(text, ExitStatus.USAGE) from None


class _BatchHandler:
    """Passes batches to standard output or the program, and counts down `--count`."""

    def __init__(
        self, options: argparse.Namespace, filters: SubscribeCommandFilter, output: CommandOutput
    ) -> None:
        self._is_at_end = False  # the member has handled its partitions as far as --until-end asks
        self._remaining: int | None = options.count
        self._filters = filters
        self._output = output
        self._format = formatter_of(options, several=True)
        # Messages are printed singly, so that the run after an interruption repeats at most one.
        self._batch_size: int | None = 1 if options.exec is None else options.batch_size

    @property
    def is_done(self) -> bool:
        return self._is_at_end or self._remaining == 0

    async def consume(self, consumer: lc.Consumer, feeder: ProgramFeeder | None) -> None:
        """Handle batches until `--count` or `--until-end` is reached."""
        while not self.is_done:
            size = self._batch_size
            if self._remaining is not None and self._remaining < (size or MAX_BATCH_RECORDS):
                size = self._remaining  # a batch is committed as a whole
            batch = await consumer.batch(size, 0.0 if feeder is None else feeder.batch_wait)
            self._is_at_end = not batch
            matching = [message for message in batch if self._filters.matches(message)]
            if not matching:
                continue
            if feeder is None:
                await self._output.stream(b"".join(map(self._format, matching)))
                handled_count = len(matching)
            else:
                handled_count = await feeder.feed(matching, partial(self._commit, consumer))
            if self._remaining is not None:
                self._remaining -= handled_count
        await self._commit(consumer)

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
