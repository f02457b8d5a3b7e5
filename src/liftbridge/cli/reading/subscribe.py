"""`liftbridge subscribe`: prints the messages of a stream.

Positions are those of the API, and times can be written in a readable form. Two details differ from the API,
to match what people expect. A range without messages prints nothing, where the server returns an error. And
in reverse order, this command checks the stop time of each message, because the server would include the
message before it.

Several partitions are read in two steps. First comes what they have when the command starts, merged in the
order of time (`time_order.py`). Then each is read from there on, and messages are printed as they arrive.
With `--all-partitions`, partitions that are added meanwhile are read from their first message.

Servers apply `--subject`, `--key` and `--header`. This command applies `--key-match`.

Without a stop position, the command waits for more messages, and continues after a fault for as long as the
client does. `--follow` does so for ever.

Invariant: the output consists of complete messages, each once, in the order of offsets within a partition.
"""

from __future__ import annotations

import argparse
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, aclosing, asynccontextmanager
from typing import TYPE_CHECKING

from liftbridge.cli.common.deferred import lc, trio
from liftbridge.cli.common.exits import CommandError, Exit
from liftbridge.cli.common.output import Output, note, plain
from liftbridge.cli.common.session import Parser, add_connection, completes, run
from liftbridge.cli.common.values import argument, check_text, whole
from liftbridge.cli.reading.message_format import add_forms
from liftbridge.cli.reading.messages import Choice, add_header_filter, form_of
from liftbridge.cli.reading.positions import (
    Last,
    add_positions,
    check_offsets,
    check_positions,
    ends_of,
    is_time,
)
from liftbridge.cli.reading.time_order import Batches, begin_of_newest, in_time_order
from liftbridge.util.progress import ProgressBar

if TYPE_CHECKING:
    from liftbridge.client import Message, StartPosition, StopPosition, StreamInfo

_WATCH = 0.5  # seconds between two looks at whether subscriptions are live
# Flags that say which part of a stream is read, which the group decides.
_NOT_WITH_GROUP = ("partition", "all_partitions", "stop", "reverse", "resume", "read_replica", "follow")


def parser() -> argparse.ArgumentParser:
    top = Parser(
        prog="liftbridge subscribe",
        description="Print the messages of a stream: the old ones, then new ones as they come.",
        epilog="A position is an offset, a time (2026-03-01T12:00:00Z, '5m ago', now, @1772366400), or a "
        "word.",
    )
    completes(top.add_argument("stream"), "stream")
    partitions = top.add_mutually_exclusive_group()
    partitions.add_argument(
        "--partition", "-p", type=whole(0), action="append", metavar="N", help="may be repeated (default: 0)"
    )
    partitions.add_argument(
        "--all-partitions", "-a", action="store_true", help="all partitions, in the order of time"
    )
    top.add_argument(
        "--group",
        "-g",
        type=argument(check_text),
        metavar="ID",
        help="read as a member of this consumer group, which continues where it was",
    )
    add_positions(top)
    top.add_argument("--reverse", action="store_true", help="from new to old; begins with the newest message")
    top.add_argument("--count", "-n", type=whole(1), metavar="N", help="stop after so many messages")
    top.add_argument("--resume", action="store_true", help="resume the partition if it is paused")
    top.add_argument("--read-replica", action="store_true", help="any in-sync replica may answer")
    chosen = top.add_argument_group("filters", "A message is printed when all of them fit.")
    chosen.add_argument(
        "--subject",
        action="append",
        type=argument(check_text),
        metavar="SUBJECT",
        help="this subject, which may have the wildcards * and >; may be repeated: any of them",
    )
    chosen.add_argument(
        "--key", action="append", metavar="KEY", help="this key; may be repeated: any of them"
    )
    chosen.add_argument(
        "--key-match", metavar="REGEX", help="the key matches, anywhere unless ^ and $ are used"
    )
    add_header_filter(chosen)
    add_forms(top)
    add_connection(top)
    top.set_defaults(run=_command)
    return top


def _command(options: argparse.Namespace) -> int:
    # With a reason to end of its own, Ctrl-C is an interruption.
    endless = options.stop is None and options.count is None and not options.reverse
    if options.group is not None:
        return run(options, _subscribe_as_member, endless=endless)
    return run(options, _subscribe, endless=endless, outlast=options.follow)


async def _subscribe_as_member(options: argparse.Namespace, client: lc.Client, output: Output) -> None:
    """Print the messages that the group gives to this member.

    The group remembers what was printed, so the next run continues behind it. Messages that the filters leave
    out count as read, too.
    """
    start = _start_of_group(options)
    choice, form = Choice(options), form_of(options, several=True)
    left = options.count
    await client.stream(options.stream)  # else the group would wait for the stream
    async with client.consumer(
        options.group,
        streams=[options.stream],
        start=start,
        subjects=choice.subjects,
        keys=choice.keys,
        headers=choice.headers,
    ) as messages:
        async for message in messages:
            if choice.wanted(message):
                await output.stream(form(message))
                left = None if left is None else left - 1
            if left == 0:
                # Asking for another message says that this one is handled.
                with trio.move_on_after(0):
                    await anext(messages, None)
                return


def _start_of_group(options: argparse.Namespace) -> StartPosition:
    """Where the group begins in a partition that it has not read yet. Raises CommandError."""
    for name in _NOT_WITH_GROUP:
        if getattr(options, name):
            flag = {"stop": "--to"}.get(name, f"--{name.replace('_', '-')}")
            text = f"{flag} cannot be used with --group: the group decides what this member reads"
            raise CommandError(text, Exit.USAGE)
    if isinstance(options.start, Last):
        raise CommandError("with --group, --from takes no number of newest messages", Exit.USAGE)
    return "earliest" if options.start is None else options.start


async def _subscribe(options: argparse.Namespace, client: lc.Client, output: Output) -> None:
    start, stop = check_positions(options, reverse=options.reverse)
    count = options.count
    if options.reverse and isinstance(start, Last):
        count = min(start.count, count or start.count)
        start = "latest"
    choice = Choice(options)
    info = await _stream(client, options.stream)
    partitions = _partitions(options, info, output)
    reading = _Reading(client, options, info, stop, choice)
    ends: Mapping[int, int] = {}
    if len(partitions) > 1 or isinstance(start, (int, Last)) or isinstance(stop, int):
        ends = await ends_of(client, info, partitions)
        check_offsets(start, stop, ends, (lambda text: None) if options.reverse else output.note)
    starts = await reading.starts(start, partitions, ends)
    printer = _Printer(output, form_of(options, several=len(partitions) > 1), choice.wanted, count)
    with reading.progress(output):
        async with watching(reading.subscriptions), trio.open_nursery() as readers:
            printer.on_full = readers.cancel_scope.cancel
            if len(partitions) > 1:
                await reading.stored(starts, ends, printer)
                starts = reading.continued(starts, ends)
            for number, begin in starts.items():
                reading.begin(readers, number, begin, printer)
            if options.all_partitions and starts and stop is None and not options.reverse:
                reading.watch_added(readers, printer)


async def _stream(client: lc.Client, name: str) -> StreamInfo:
    """A stream. If the name is a subject, the error names a stream that records it."""
    try:
        return await client.stream(name)
    except lc.NotFoundError:
        from liftbridge.protocol.subjects import covers

        for info in (await client.metadata()).streams.values():
            if any(covers(subject.split("."), name.split(".")) for subject in info.subjects):
                text = f"{name!r} is a subject, which stream {info.name!r} records: subscribe to that"
                raise CommandError(text, Exit.NOT_FOUND) from None
        raise


def _partitions(options: argparse.Namespace, info: StreamInfo, output: Output) -> list[int]:
    """The partitions to read. Raises CommandError if there is no such partition."""
    if options.all_partitions:
        return sorted(info.partitions)
    chosen = sorted(set(options.partition or [0]))
    missing = [number for number in chosen if number not in info.partitions]
    if missing:
        text = f"stream {info.name!r} has no partition {missing[0]}; `liftbridge stream info` shows them"
        raise CommandError(text, Exit.NOT_FOUND)
    if options.partition is None and len(info.partitions) > 1:
        output.note(
            f"this is partition 0 of {len(info.partitions)} of stream {info.name}; --all-partitions reads "
            "all of them"
        )
    return chosen


class _Reading:
    """The partitions that are read."""

    def __init__(
        self,
        client: lc.Client,
        options: argparse.Namespace,
        info: StreamInfo,
        stop: StopPosition,
        choice: Choice,
    ) -> None:
        self._client = client
        self._options = options
        self._info = info
        self._stop = stop
        self._choice = choice
        self._progress: ProgressBar | None = None
        self._total = self._done = 0
        self._open = 0  # partitions that are read to their end
        self._on_metadata: Callable[[StreamInfo], None] | None = None
        self.subscriptions: list[lc.Subscription] = []

    def progress(self, output: Output) -> ProgressBar:
        """The bar, for a run that ends and prints where nobody sees it."""
        ends = self._stop is not None or self._options.reverse
        label = f"reading {plain(self._options.stream)}"
        self._progress = ProgressBar(1, label, wanted=ends and not output.terminal)
        return self._progress

    async def starts(
        self,
        start: StartPosition | Last,
        partitions: Sequence[int],
        ends: Mapping[int, int],
    ) -> dict[int, StartPosition]:
        """Where each partition begins."""
        if not isinstance(start, Last):
            return dict.fromkeys(partitions, start)
        async with AsyncExitStack() as stack:
            sources = {}
            for number in partitions:
                newest = self._messages(number, "latest", None, reverse=True)
                sources[number] = await stack.enter_async_context(aclosing(newest))
            begins = await begin_of_newest(sources, start.count, self._choice.wanted)
        found = {number: begins.get(number, ends[number] + 1) for number in partitions}
        if isinstance(self._stop, int):
            return {number: begin for number, begin in found.items() if begin <= self._stop}
        return {**found}

    async def stored(
        self, starts: Mapping[int, StartPosition], ends: Mapping[int, int], printer: _Printer
    ) -> None:
        """Print what several partitions have, in the order of time; in reverse that is all."""
        reverse = self._options.reverse
        async with AsyncExitStack() as stack:
            sources = {}
            for number, start in starts.items():
                if reverse:
                    source = self._messages(number, start, self._stop, reverse=True)
                elif _has_stored(start, ends[number]):
                    source = self._messages(number, start, self._end(ends[number]), finite=True)
                else:
                    continue
                sources[number] = await stack.enter_async_context(aclosing(source))
            merged = await stack.enter_async_context(aclosing(in_time_order(sources, reverse=reverse)))
            async for batch in merged:
                await self._print(batch, printer)

    def continued(
        self, starts: Mapping[int, StartPosition], ends: Mapping[int, int]
    ) -> dict[int, StartPosition]:
        """Where each partition goes on after `stored`; none if nothing more is wanted of it."""
        stop = self._stop
        if self._options.reverse or not (stop is None or isinstance(stop, int)):
            return {}
        found: dict[int, StartPosition] = {}
        for number, start in starts.items():
            end = ends[number]
            if stop is not None and stop <= end:
                continue
            if not _has_stored(start, end):
                found[number] = start
            elif not self._info.partitions[number].readonly:
                found[number] = end + 1
        return found

    def begin(self, readers: trio.Nursery, number: int, start: StartPosition, printer: _Printer) -> None:
        """Start to print one partition to its end."""
        self._open += 1
        readers.start_soon(self._print_partition, number, start, printer)

    def watch_added(self, readers: trio.Nursery, printer: _Printer) -> None:
        """Print partitions that are added, too, as long as others are read."""
        known = set(self._info.partitions)

        def look(info: StreamInfo) -> None:
            for number in sorted(info.partitions.keys() - known):
                known.add(number)
                printer.form = form_of(self._options, several=True)
                self.begin(readers, number, "earliest", printer)

        self._on_metadata = look
        self._client.partition_watch.begin(self._info.name, look)

    async def _print_partition(self, number: int, start: StartPosition, printer: _Printer) -> None:
        source = self._messages(number, start, self._stop, reverse=self._options.reverse)
        try:
            async with aclosing(source) as messages:
                async for batch in messages:
                    await self._print(batch, printer)
        finally:
            self._open -= 1
            if not self._open and self._on_metadata is not None:
                self._client.partition_watch.end(self._on_metadata)

    def _end(self, newest: int) -> StopPosition:
        """Where the stored messages of a partition end, as far as they are wanted."""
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
        finite: bool = False,
    ) -> Batches:
        """The messages of a partition; `finite` says that the stop position is there already."""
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
            subjects=self._choice.subjects,
            keys=self._choice.keys,
            headers=self._choice.headers,
        )
        async with aclosing(_steps(subscription, "latest" if finite else stop, self.subscriptions)) as steps:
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

    async def _print(self, batch: Sequence[Message], printer: _Printer) -> None:
        await printer.add(batch)
        await self._count(len(batch))

    async def _count(self, read: int) -> None:
        """Move the bar by so many messages."""
        self._done += read
        if self._progress is not None and self._progress.shown:
            if not self._total:
                info = await self._client.stream(self._options.stream)
                self._total = sum(entry.newest_offset + 1 for entry in info.partitions.values())
            self._progress.update(self._done, self._total)


def _has_stored(start: StartPosition, newest: int) -> bool:
    """Whether a partition may have messages from a position on."""
    return newest >= 0 and start != "new" and not (isinstance(start, int) and start > newest)


async def batches(
    subscription: lc.Subscription, stop: StopPosition, live: list[lc.Subscription]
) -> AsyncGenerator[list[Message], None]:
    """The messages of a subscription as they arrive; nothing when there are none in its range, and when
    the partition is read-only its end. `live` has the subscription while it is read."""
    async with aclosing(_steps(subscription, stop, live)) as steps:
        async for step in steps:
            if step.messages:
                yield step.messages


async def _steps(
    subscription: lc.Subscription, stop: StopPosition, live: list[lc.Subscription]
) -> AsyncGenerator[lc.Progress, None]:
    """As `batches`, with the position. A step has no messages if a filter has left out all."""
    try:
        async with subscription:
            live.append(subscription)
            try:
                while step := await subscription.progress():
                    yield step
            finally:
                live.remove(subscription)
    except lc.PartitionReadonlyError:
        return
    except lc.RpcError as error:
        # A range that ends at a time or at the end and has no message in it.
        empty = isinstance(error, lc.InvalidArgumentError) or error.reason == lc.Reason.EMPTY_RANGE
        if not empty or not (stop == "latest" or is_time(stop)):
            raise


@asynccontextmanager
async def watching(subscriptions: Sequence[lc.Subscription]) -> AsyncIterator[None]:
    """Tell on standard error when subscriptions wait for a server, and when they go on."""
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_watch, subscriptions)
        yield
        nursery.cancel_scope.cancel()


async def _watch(subscriptions: Sequence[lc.Subscription]) -> None:
    away = False
    while True:
        await trio.sleep(_WATCH)
        waiting = [subscription for subscription in subscriptions if not subscription.live]
        if bool(waiting) != away:
            away = bool(waiting)
            note("no server serves it now; waiting for one" if away else "a server serves it again")


class _Printer:
    """Messages of all partitions, as bytes on standard output."""

    def __init__(
        self,
        output: Output,
        form: Callable[[Message], bytes],
        wanted: Callable[[Message], bool],
        count: int | None,
    ) -> None:
        self._output = output
        self.form = form
        self._wanted = wanted
        self._left = count
        self._turn = trio.Lock()
        self.on_full: Callable[[], None] = lambda: None

    async def add(self, batch: Sequence[Message]) -> None:
        async with self._turn:
            chosen = [message for message in batch if self._wanted(message)]
            if self._left is not None:
                chosen = chosen[: self._left]
                self._left -= len(chosen)
            if chosen:
                await self._output.stream(b"".join(map(self.form, chosen)))
            if self._left == 0:
                self.on_full()
