"""`liftbridge subscribe`: prints the messages of a stream.

Positions behave as in the API, with two exceptions that match what users expect. An empty range prints
nothing, whereas the server returns an error. And with `--reverse` this command applies the stop time itself,
because the server would include one older message.

Several partitions are read in two phases. The messages that exist when the command starts are merged by time,
and later messages are printed as they arrive. Unless `--partition` is given, partitions that are added
meanwhile are read from their first message. The current values of `--from latest-per-key` are not merged.

The server applies `--subject`, `--key` and `--header`, and this command applies `--key-match`. Without a stop
position, the command waits for new messages and reconnects until the client's retry timeout expires, or
forever with `--follow`. `group_member.py` implements `--group`, and `subscribe_stored.py` `--source`.

Invariant: the output consists of complete messages, each once, in offset order within a partition.
"""

from __future__ import annotations

import argparse
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, aclosing, asynccontextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING

from liftbridge.admin.deferred import lc, trio
from liftbridge.admin.errors import CommandError, ExitStatus
from liftbridge.admin.formatting import plain
from liftbridge.admin.reading.subscriptions import LastNStartPosition, is_time, newest_offsets, progress_steps
from liftbridge.admin.reading.time_order import Batches, start_of_newest
from liftbridge.admin.values import check_text
from liftbridge.cli.common.output import CommandOutput, note
from liftbridge.cli.common.parsing import CommandParser, argument, integer
from liftbridge.cli.common.session import add_connection, completes, fail, run, run_local
from liftbridge.cli.messages.filters import SubscribeCommandFilter, add_header_filter
from liftbridge.cli.messages.formats import add_format_flags, formatter_of
from liftbridge.cli.messages.group_member import add_group_flags, group_flags_problem, subscribe_as_member
from liftbridge.cli.messages.positions import (
    add_positions,
    check_offsets,
    check_offsets_name_partition,
    check_positions,
)
from liftbridge.cli.messages.subscribe_stored import print_stored
from liftbridge.util.concurrency import visit_all
from liftbridge.util.progress import ProgressBar
from liftbridge.util.time_order import in_time_order

if TYPE_CHECKING:
    from liftbridge.client import Message, StartPosition, StopPosition, StreamInfo

_LIVENESS_POLL_INTERVAL = 0.5  # seconds
_COMMIT_CHECK_DELAY = 2.0


def parser() -> argparse.ArgumentParser:
    top = CommandParser(
        prog="liftbridge subscribe",
        description="Print the stored messages of a stream, then new ones as they arrive.",
        epilog="A position is an offset, a time (2026-03-01T12:00:00Z, '5m ago', now, @1772366400), or one "
        "of the keywords earliest, latest, new and latest-per-key.",
    )
    text = "name of the stream; with --group, also a pattern such as 'orders.*'"
    completes(top.add_argument("stream", help=text), "stream")
    partitions = top.add_mutually_exclusive_group()
    partitions.add_argument(
        "--partition",
        "-p",
        type=integer(0),
        action="append",
        metavar="N",
        help="read this partition; may be repeated (default: all of them, merged by time)",
    )
    partitions.add_argument(
        "--all-partitions",
        "-a",
        action="store_true",
        help="apply an offset in --from or --to to each partition",
    )
    add_positions(top)
    top.add_argument("--reverse", action="store_true", help="read from newest to oldest")
    top.add_argument("--count", "-n", type=integer(1), metavar="N", help="stop after N messages")
    top.add_argument("--resume", action="store_true", help="resume the partition if it is paused")
    top.add_argument("--read-replica", action="store_true", help="allow reading from any in-sync replica")
    text = "read from this backup file, s3://BUCKET/PATH or data directory instead of a server"
    completes(top.add_argument("--source", metavar="PATH", help=text), "file")
    add_group_flags(top)
    chosen = top.add_argument_group("filters", "A message is printed only if it matches all filters.")
    chosen.add_argument(
        "--subject",
        action="append",
        type=argument(check_text),
        metavar="SUBJECT",
        help="only this subject, which may contain the wildcards * and >; may be repeated",
    )
    chosen.add_argument("--key", action="append", metavar="KEY", help="only this key; may be repeated")
    chosen.add_argument(
        "--key-match",
        metavar="REGEX",
        help="only keys that match this regular expression, anywhere unless ^ or $ is used",
    )
    add_header_filter(chosen)
    add_format_flags(top)
    add_connection(top)
    top.set_defaults(run=_command)
    return top


def _command(options: argparse.Namespace) -> int:
    if problem := group_flags_problem(options):
        return fail(options, ExitStatus.USAGE, problem)
    if options.source is not None:
        return run_local(options, lambda: print_stored(options))
    # If the command would stop by itself, Ctrl-C counts as an interruption rather than as success.
    endless = options.stop is None and options.count is None and not options.reverse
    with CommandOutput(as_json=options.json).warnings_as_notes():
        if options.group is not None:
            return run(options, subscribe_as_member, endless=endless, streaming=True)
        return run(options, _subscribe, endless=endless, retry_forever=options.follow, streaming=True)


async def _note_uncommitted(
    client: lc.Client, stream: str, partitions: Sequence[int], output: CommandOutput
) -> None:
    """Say if the end of a partition is not reached because its last messages are not being committed."""
    with suppress(lc.RpcError):  # the subscriptions report that
        await trio.sleep(_COMMIT_CHECK_DELAY)
        before = await visit_all(partial(client.partition, stream), partitions)
        await trio.sleep(_COMMIT_CHECK_DELAY)
        after = await visit_all(partial(client.partition, stream), partitions)
        for each, later in zip(before, after, strict=True):
            last = later.high_watermark
            if 0 <= last < each.newest_offset:
                output.note(
                    f"the last messages of partition {each.id} are not committed (see `liftbridge cluster "
                    f"status`); `--partition {each.id} --to {last}` stops before them"
                )


async def _subscribe(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
    start, stop = check_positions(options, reverse=options.reverse)
    count = options.count
    if options.reverse and isinstance(start, LastNStartPosition):
        count = min(start.count, count or start.count)
        start = "latest"
    filters = SubscribeCommandFilter(options)
    info = await _stream(client, options.stream)
    partitions = _partitions(options, info, filters.keys or ())
    check_offsets_name_partition(options, start, stop, len(partitions))
    several = len(info.partitions if options.all_partitions else partitions) > 1
    merged = len(partitions) > 1 and start != "latest_per_key"
    reading = _PartitionReader(client, options, info, stop, filters)
    # Only a single forward subscription knows the whole range, and checks its period itself.
    reading.subscriptions_check_period = not (merged or options.reverse)
    first: StartPosition = "latest" if isinstance(start, LastNStartPosition) else start
    older, newer = (stop, first) if options.reverse else (first, stop)
    check_period = partial(client._report_uncovered, info.name, partitions, older, newer)
    ends: Mapping[int, int] = {}
    if merged or isinstance(start, (int, LastNStartPosition)) or isinstance(stop, int):
        ends = await newest_offsets(client, info, partitions)
        check_offsets(start, stop, ends, (lambda text: None) if options.reverse else output.note)
    starts = await reading.starts(start, partitions, ends)
    printer = _MessagePrinter(output, formatter_of(options, several=several), filters.matches, count)
    if start == "latest_per_key" and stop is None:
        reading.behind = set(partitions)
    with reading.progress(output):
        async with (
            reporting_outages(reading.subscriptions) as reports,
            trio.open_nursery() as readers,
        ):
            printer.on_limit = readers.cancel_scope.cancel
            if stop == "latest":
                reports.start_soon(_note_uncommitted, client, info.name, partitions, output)
            if merged:
                await reading.print_stored(starts, ends, printer, check_period)
                starts = reading.live_starts(starts, ends)
            elif options.reverse:
                await check_period()
            for number, begin in starts.items():
                reading.begin(readers, number, begin, printer)
            if options.partition is None and starts and stop is None and not options.reverse:
                reading.watch_added(readers, printer)


async def _stream(client: lc.Client, name: str) -> StreamInfo:
    """Fetch a stream's metadata. If `name` is really a subject, the error names a stream that records it."""
    try:
        return await client.stream(name)
    except lc.NotFoundError:
        from liftbridge.protocol.subjects import covers

        for info in (await client.metadata()).streams.values():
            if any(covers(subject.split("."), name.split(".")) for subject in info.subjects):
                text = f"{name!r} is a subject, which stream {info.name!r} records: subscribe to that stream"
                raise CommandError(text, ExitStatus.NOT_FOUND) from None
        raise


def _partitions(options: argparse.Namespace, info: StreamInfo, keys: Sequence[bytes]) -> list[int]:
    """Return the partitions to read. Raises CommandError if one does not exist."""
    if options.partition is None:
        return info.partitions_with(keys)
    chosen = sorted(set(options.partition))
    missing = [number for number in chosen if number not in info.partitions]
    if missing:
        text = f"stream {info.name!r} has no partition {missing[0]}; see `liftbridge stream info`"
        raise CommandError(text, ExitStatus.NOT_FOUND)
    return chosen


class _PartitionReader:
    """The subscriptions of one `subscribe` command, and their progress bar."""

    def __init__(
        self,
        client: lc.Client,
        options: argparse.Namespace,
        info: StreamInfo,
        stop: StopPosition,
        filters: SubscribeCommandFilter,
    ) -> None:
        self._client = client
        self._options = options
        self._info = info
        self._stop = stop
        self._filters = filters
        self._progress: ProgressBar | None = None
        self._total = self._done = 0
        self._open = 0  # partitions that are still being read
        self._suspended: dict[int, StartPosition] = {}  # where each read-only partition continues
        self._on_metadata: Callable[[StreamInfo], None] | None = None
        self.subscriptions: list[lc.Subscription] = []
        self.subscriptions_check_period = True
        self.behind: set[int] = set()  # partitions whose current values have yet to be printed

    def progress(self, output: CommandOutput) -> ProgressBar:
        """Create the progress bar, which is shown only for a bounded read whose output is redirected."""
        ends = self._stop is not None or self._options.reverse
        label = f"reading {plain(self._options.stream)}"
        self._progress = ProgressBar(1, label, enabled=ends and not output.terminal)
        return self._progress

    async def starts(
        self,
        start: StartPosition | LastNStartPosition,
        partitions: Sequence[int],
        ends: Mapping[int, int],
    ) -> dict[int, StartPosition]:
        """Return the start position of each partition."""
        if not isinstance(start, LastNStartPosition):
            return dict.fromkeys(partitions, start)
        async with AsyncExitStack() as stack:
            sources = {}
            for number in partitions:
                newest = self._messages(number, "latest", None, reverse=True)
                sources[number] = await stack.enter_async_context(aclosing(newest))
            begins = await start_of_newest(sources, start.count, self._filters.matches)
        found = {number: begins.get(number, ends[number] + 1) for number in partitions}
        if isinstance(self._stop, int):
            return {number: begin for number, begin in found.items() if begin <= self._stop}
        return {**found}

    async def print_stored(
        self,
        starts: Mapping[int, StartPosition],
        ends: Mapping[int, int],
        printer: _MessagePrinter,
        on_started: Callable[[], Awaitable[object]],
    ) -> None:
        """Print the stored messages of several partitions, merged by time.

        `on_started` is awaited once each partition has its first message, and before any is printed.
        """
        reverse = self._options.reverse
        async with AsyncExitStack() as stack:
            sources = {}
            for number, start in starts.items():
                if reverse:
                    source = self._messages(number, start, self._stop, reverse=True)
                elif _has_stored(start, ends[number]):
                    source = self._messages(number, start, self._end(ends[number]))
                else:
                    continue
                sources[number] = await stack.enter_async_context(aclosing(source))
            merged = await stack.enter_async_context(aclosing(in_time_order(sources, reverse=reverse)))
            batch: Sequence[Message] | None = await anext(merged, None)
            await on_started()
            while batch is not None:
                await self._print(batch, printer)
                batch = await anext(merged, None)

    def live_starts(
        self, starts: Mapping[int, StartPosition], ends: Mapping[int, int]
    ) -> dict[int, StartPosition]:
        """Return the position from which to follow each partition after its stored messages were printed.

        Partitions that have nothing more to print are omitted.
        """
        stop = self._stop
        if self._options.reverse or not (stop is None or isinstance(stop, int)):
            return {}
        found: dict[int, StartPosition] = {}
        for number, start in starts.items():
            end = ends[number]
            if stop is not None and stop <= end:
                continue
            found[number] = end + 1 if start == "new" or _has_stored(start, end) else start
        return found

    def begin(
        self, readers: trio.Nursery, number: int, start: StartPosition, printer: _MessagePrinter
    ) -> None:
        """Start a task that prints one partition up to the stop position."""
        self._open += 1
        readers.start_soon(self._print_partition, number, start, printer)

    def watch_added(self, readers: trio.Nursery, printer: _MessagePrinter) -> None:
        """Also print partitions that are added or become writable while others are still being read."""
        known = set(self._info.partitions)

        def on_metadata(info: StreamInfo) -> None:
            for number in sorted(info.partitions.keys() - known):
                known.add(number)
                printer.form = formatter_of(self._options, several=True)
                self.begin(readers, number, "earliest", printer)
            for number, partition in info.partitions.items():
                if number in self._suspended and not partition.readonly:
                    self.begin(readers, number, self._suspended.pop(number), printer)

        self._on_metadata = on_metadata
        self._client.partition_watch.begin(self._info.name, on_metadata)

    async def _print_partition(self, number: int, start: StartPosition, printer: _MessagePrinter) -> None:
        source = self._messages(number, start, self._stop, reverse=self._options.reverse)
        try:
            async with aclosing(source) as messages:
                async for batch in messages:
                    await self._print(batch, printer)
                    start = batch[-1].offset + 1
            self._suspended[number] = start
        finally:
            self._open -= 1
            if not self._open and self._on_metadata is not None:
                self._client.partition_watch.end(self._on_metadata)

    def _end(self, newest: int) -> StopPosition:
        """Return the stop position for a partition's stored messages, given its newest offset."""
        if is_time(self._stop):
            return self._stop
        return min(self._stop, newest) if isinstance(self._stop, int) else newest

    async def _messages(
        self,
        number: int,
        start: StartPosition,
        stop: StopPosition,
        *,
        reverse: bool = False,
    ) -> Batches:
        """Yield batches from one partition."""
        from liftbridge.client.values import nanoseconds_of

        floor = nanoseconds_of(stop) if reverse and is_time(stop) else None  # type: ignore[arg-type]
        subscription = self._client.subscribe(
            self._options.stream,
            number,
            start=start,
            stop=None if floor is not None else stop,
            reverse=reverse,
            resume=self._options.resume,
            read_replica=self._options.read_replica,
            subjects=self._filters.subjects,
            keys=self._filters.keys,
            headers=self._filters.headers,
            on_caught_up=partial(self._mark_caught_up, number) if number in self.behind else None,
        )
        subscription._checks_period = self.subscriptions_check_period
        async with aclosing(progress_steps(subscription, self.subscriptions)) as steps:
            async for step in steps:
                batch = step.messages
                kept = (
                    batch if floor is None else [message for message in batch if message.timestamp >= floor]
                )
                if step.skipped:
                    await self._count(step.skipped)
                if kept:
                    yield kept
                if len(kept) < len(batch) or (floor is not None and 0 < step.timestamp < floor):
                    return

    def _mark_caught_up(self, number: int) -> None:
        self.behind.remove(number)
        if not self.behind:
            CommandOutput(as_json=self._options.json).note("these were the current values; changes follow")

    async def _print(self, batch: Sequence[Message], printer: _MessagePrinter) -> None:
        await printer.add(batch)
        await self._count(len(batch))

    async def _count(self, read: int) -> None:
        """Advance the progress bar by `read` messages."""
        self._done += read
        if self._progress is not None and self._progress.shown:
            if not self._total:
                info = await self._client.stream(self._options.stream)
                self._total = sum(entry.newest_offset + 1 for entry in info.partitions.values())
            self._progress.update(self._done, self._total)


def _has_stored(start: StartPosition, newest: int) -> bool:
    """Return whether a partition with this newest offset may have stored messages at or after `start`."""
    return newest >= 0 and start != "new" and not (isinstance(start, int) and start > newest)


@asynccontextmanager
async def reporting_outages(subscriptions: Sequence[lc.Subscription]) -> AsyncIterator[trio.Nursery]:
    """Report on standard error when subscriptions lose their server and when they reconnect."""
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_report_outages, subscriptions)
        yield nursery
        nursery.cancel_scope.cancel()


async def _report_outages(subscriptions: Sequence[lc.Subscription]) -> None:
    is_disconnected = False
    while True:
        await trio.sleep(_LIVENESS_POLL_INTERVAL)
        waiting = [subscription for subscription in subscriptions if not subscription.live]
        if bool(waiting) != is_disconnected:
            is_disconnected = bool(waiting)
            note(
                "the subscription lost its server; reconnecting"
                if is_disconnected
                else "the subscription has reconnected"
            )


class _MessagePrinter:
    """Prints the matching messages of all partitions, and calls `on_limit` after `--count` messages."""

    def __init__(
        self,
        output: CommandOutput,
        form: Callable[[Message], bytes],
        matches: Callable[[Message], bool],
        count: int | None,
    ) -> None:
        self._output = output
        self.form = form
        self._matches = matches
        self._left = count
        self._lock = trio.Lock()
        self.on_limit: Callable[[], None] = lambda: None

    async def add(self, batch: Sequence[Message]) -> None:
        async with self._lock:
            chosen = [message for message in batch if self._matches(message)]
            if self._left is not None:
                chosen = chosen[: self._left]
                self._left -= len(chosen)
            if chosen:
                await self._output.stream(b"".join(map(self.form, chosen)))
            if self._left == 0:
                self.on_limit()
