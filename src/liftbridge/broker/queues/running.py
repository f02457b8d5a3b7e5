"""A queue in a partition that this server leads: does the I/O for its `Queue` (`queues/core.py`).

Commits and requests of workers call `step`, which reads and sends new jobs in the same turn. Tasks do what
has to wait: reads from the disk, writes of the state, dead letters, and time.

The object ends with the leadership, or when its state cannot be stored. Workers then call again, and a new
object loads what was stored.

Invariants:
- Only committed messages become jobs.
- Nothing is sent after the end.
- `_letters_turn` is held while letters are stored or looked for.

Tests: tests/server/test_server_queues.py, tests/clustering/test_queue_cluster.py.
"""

from __future__ import annotations

import logging
import math
import time
import uuid
from bisect import bisect_left
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial

import trio

from liftbridge._wire import jobs_in
from liftbridge.broker.internal_streams.creation import messages_in
from liftbridge.broker.partitions.leading import Leading
from liftbridge.broker.partitions.partition import Partition, State
from liftbridge.broker.partitions.publisher import Signal
from liftbridge.broker.partitions.subscriptions import READ_BYTES, read_batch
from liftbridge.broker.queues.calls import Sender
from liftbridge.broker.queues.dead_letters import MAX_BYTES, SUFFIX, DeadLetters, job_of, letter_of
from liftbridge.broker.queues.leaders import deposed
from liftbridge.broker.queues.store import QueueStore
from liftbridge.grpc_messages import message_frame
from liftbridge.log import LogError
from liftbridge.metadata.errors import MetadataError
from liftbridge.metadata.validation import shown
from liftbridge.proto import api_pb2
from liftbridge.proto import queue_state_pb2 as pb
from liftbridge.queues.core import NEAR, Queue
from liftbridge.queues.delays import SECOND, due_time
from liftbridge.queues.jobs import NO_LETTER
from liftbridge.queues.state import Call, Time
from liftbridge.queues.table import Answer, Request
from liftbridge.rpc import RpcFailedError, StatusCode, rpc_error
from liftbridge.rpc.errors import status_of

TICK_SECONDS = 0.25
# Changes that nobody waits for, such as starts and unhurried results, are stored so much later.
LAZY_SECONDS = 0.05
# The pause after dead letters could not be stored or read.
AGAIN_SECONDS = 1.0
READS_PER_STEP = 4
LETTERS_AT_ONCE = 1000

logger = logging.getLogger("liftbridge.queues")


def now() -> Time:
    """Return the current time."""
    return Time(time.monotonic_ns(), time.time_ns())


class RunningQueue:
    """See the module.

    Attributes:
        error: why it has ended. None while it runs.
        limit: why it reads no further messages, for people. Empty if it does.
    """

    def __init__(
        self,
        partition: Partition,
        leading: Leading,
        fence: pb.Fence,
        core: Queue,
        store: QueueStore,
        dead_letters: DeadLetters,
    ) -> None:
        self.partition = partition
        self.core = core
        self.error: RpcFailedError | None = None
        self.limit = ""
        self._leading = leading
        self._fence = fence
        self._store = store
        self._dead_letters = dead_letters
        self._group = fence.name.group
        origin = uuid.UUID(bytes=core.state.letters.origin or fence.stream_id)
        self._id = f"{origin.hex}/{fence.name.partition}/{self._group}"
        self._senders: dict[Call, Sender] = {}
        self._scope = trio.CancelScope()
        self._to_read, self._to_write, self._to_bury, self._to_tick = Signal(), Signal(), Signal(), Signal()
        self._reading = False
        self._write_at = self._tick_at = math.inf  # the tasks sleep until then; `_tick_at` is a wall time
        self._wrote = trio.Event()
        self._letters_turn = trio.Lock()
        self._letters_problem = ""
        self._removed, self._removed_at = core.state.counts.removed, -math.inf  # as last logged

    def __str__(self) -> str:
        return f"queue {shown(self._group)} of {self.partition}"

    async def run(self) -> None:
        """Run until the end."""
        try:
            with self._scope:
                async with trio.open_nursery() as nursery:
                    for task in (self._watch, self._read, self._write, self._bury, self._tick):
                        nursery.start_soon(self._until_failure, task)
        except Exception:  # no defect of one queue may stop the server
            logger.exception("%s has failed", self)
        finally:
            self.end(rpc_error(StatusCode.UNAVAILABLE, f"{self} has stopped here; call again"))

    async def _until_failure(self, task: Callable[[], Awaitable[None]]) -> None:
        try:
            await task()
        except RpcFailedError as error:
            if self.runs:
                logger.warning("%s stops until a worker calls again: %s", self, error.status.status_message)
            self.end(error if self.runs else self._why_ended())

    @property
    def runs(self) -> bool:
        """Whether it has not ended, and this server still leads."""
        return self.error is None and not self._leading.ended and self.partition.state is State.LEADING

    def _why_ended(self) -> RpcFailedError:
        if self.partition.state is State.DELETED:
            return rpc_error(StatusCode.NOT_FOUND, f"stream {self.partition.stream.name!r} was deleted")
        return deposed(self.partition)

    def check(self) -> None:
        """Raise the reason if it has ended."""
        if not self.runs:
            self.end(self._why_ended())
            assert self.error is not None
            raise self.error.with_traceback(None)  # all calls share it

    def end(self, error: RpcFailedError) -> None:
        """End all tasks and calls."""
        self.error = self.error or error
        self._scope.cancel()
        self._wrote.set()
        for sender in self._senders.values():
            sender.fail(self.error)

    # -- calls -------------------------------------------------------------------------------------------

    def attach(self, sender: Sender) -> None:
        """Send the responses of a call, until `detach`."""
        self._senders[sender.call] = sender
        sender.limit = self.limit or None
        if sender.above_quota:
            self.core.block(sender.call, blocked=True)
        self.partition.subscribers += 1

    def detach(self, sender: Sender) -> None:
        """A call has ended."""
        del self._senders[sender.call]
        self.partition.subscribers -= 1
        self.core.disconnect(sender.call)

    def drained(self, call: Call) -> None:
        """A worker has read all that waited for it, or is within its quota again."""
        sender = self._senders[call]
        self.core.block(call, blocked=sender.above_quota or not sender.has_room)
        self.core.news[call] = None
        self.step()

    @property
    def _leased(self) -> bool:
        followers = self._leading.followers
        lease = self.partition.data.services.replicator.lease
        return followers is None or followers.machine.leased(lease, trio.current_time())

    def step(self) -> None:
        """Do what a change of the queue has made possible. This neither waits nor raises."""
        if not self.runs:
            return
        core, leased = self.core, self._leased
        self._look_at_log()
        if leased and not self._reading:
            self._deliver_at_once()
        news, core.news = core.news, {}
        for call in news:
            if (sender := self._senders.get(call)) is None:
                continue
            if call.ended:
                sender.fail(rpc_error(StatusCode.ABORTED, call.ended))
            elif sender.has_room and not sender.send_news(leased=leased):
                core.block(call, blocked=True)
        if core.urgent or (core.changed and self._write_at == math.inf):
            self._to_write.set()
        due = core.state.jobs.next_due
        if (due is not None and due < self._tick_at) or (self._tick_at == math.inf and core.state.workers):
            self._to_tick.set()

    # -- delivering --------------------------------------------------------------------------------------

    def _look_at_log(self) -> None:
        data, core = self.partition.data, self.core
        core.end = data.high_watermark + 1
        core.trim(data.start_offset)

    async def _watch(self) -> None:
        while self.runs:
            self.step()
            await self.partition.waiters.wait(self._on_commit)
        self.end(self._why_ended())

    def _on_commit(self) -> bool:
        self.step()
        return self.runs

    def _deliver_at_once(self) -> None:
        """Deliver new messages that are in memory. The task does all other reads."""
        core, partition = self.core, self.partition
        for _ in range(READS_PER_STEP):
            if (wanted := core.wanted()) is None:
                return
            if core.state.jobs.ready:
                break
            try:
                frames, following = partition.data.log.reader.read_frames(
                    *wanted, partition.prefix, READ_BYTES, nowait=True
                )
            except (OSError, LogError):  # the task repeats the read, and handles the error
                break
            self._deliver(wanted[0], min(following, wanted[1]), frames)
        self._reading = True
        self._to_read.set()

    async def _read(self) -> None:
        while True:
            await self._to_read.wait()
            while self.runs and self._leased and (wanted := self.core.wanted()) is not None:
                ready = self.core.state.jobs.ready
                again = ready[: bisect_left(ready, wanted[1])]
                try:
                    frames, following = await self._frames(*wanted, again)
                except _LettersError as error:
                    self.core.postpone(error.offsets, time.time_ns() + int(AGAIN_SECONDS * SECOND))
                else:
                    # Jobs that became ready meanwhile would be taken for removed if only a letter has them.
                    late = set(self._with_letters(self._ready_below(following))).difference(again)
                    if self.runs and self._leased and not late:
                        self._deliver(wanted[0], following, frames)
                self.step()
                await trio.lowlevel.checkpoint()
            self._reading = False

    def _ready_below(self, limit: int) -> list[int]:
        ready = self.core.state.jobs.ready
        return ready[: bisect_left(ready, limit)]

    def _with_letters(self, offsets: Iterable[int]) -> list[int]:
        return [offset for offset in offsets if self.core.letter_of(offset) != NO_LETTER]

    async def _frames(self, first: int, limit: int, offsets: Sequence[int]) -> tuple[bytes, int]:
        """Read messages, and return the offset to continue at. Letters replace those of `offsets` that were
        removed. Raises _LettersError and RpcFailedError."""
        self.check()
        begin = min(max(first, self.partition.data.start_offset), limit)
        frames, following = await read_batch(self.partition, begin, limit, None, reverse=False)
        following = min(following, limit)
        copied = self._with_letters(offset for offset in offsets if offset < following)
        if not (missing := sorted(set(copied).difference(jobs_in(frames)[1])) if copied else []):
            return frames, following
        request = pb.LettersRequest(queue=self._id, offsets=map(self.core.letter_of, missing))
        try:
            stream = await self._dead_letters.find_stream(self.partition.stream)
            if stream is None or stream.stream_id.bytes != self.core.state.letters.stream_id:
                return frames, following
            answer = await self._dead_letters.ask(stream, request)
        except (RpcFailedError, MetadataError) as error:
            self._note_letters_problem(error)
            raise _LettersError(missing) from error
        if len(answer.offsets) < len(missing):
            following = missing[len(answer.offsets)]
        jobs = [job_of(api_pb2.Message.FromString(letter)) for letter in answer.letters]
        jobs += (job for job in messages_in(frames) if job.offset < following)
        jobs.sort(key=lambda job: job.offset)
        return b"".join(message_frame(job.SerializeToString()) for job in jobs), following

    def _deliver(self, first: int, following: int, frames: bytes) -> None:
        core, data = self.core, self.partition.data
        encoded, offsets, positions, delays = jobs_in(frames)
        dues = {offset: due_time(timestamp, at, delay) for offset, timestamp, at, delay in delays}
        for call, part, deliveries in core.offer(first, following, offsets, dues, now()):
            begin = bisect_left(offsets, part[0])
            stop = begin + len(part)
            if offsets[stop - 1] == part[-1]:
                jobs = encoded[positions[begin] : positions[stop]]
            else:
                indexes = map(partial(bisect_left, offsets), part)
                jobs = b"".join(encoded[positions[index] : positions[index + 1]] for index in indexes)
            sender, was_idle = self._senders[call], call.worker.held == len(part)
            sent = sender.send_jobs(jobs, deliveries, with_news=call in core.news, awaited=was_idle)
            core.news.pop(call, None)
            if not sent or sender.above_quota:
                core.block(call, blocked=True)
            data.active_at = time.monotonic()
            data.sent.add(len(part), len(jobs), data.active_at)

    # -- time --------------------------------------------------------------------------------------------

    async def _tick(self) -> None:
        while True:
            self.tick()
            state, wall = self.core.state, time.time_ns()
            due = state.jobs.next_due
            self._tick_at = wall + TICK_SECONDS * SECOND if state.workers else math.inf
            if due is not None:  # the wall clock may jump meanwhile
                self._tick_at = min(self._tick_at, due, wall + 10 * SECOND)
            with trio.move_on_after(max(0.001, (self._tick_at - wall) / SECOND)):
                await self._to_tick.wait()

    def tick(self) -> None:
        """Bring the queue up to the current time."""
        self.core.tick(now())
        self._note_limit()
        self.step()
        removed = self.core.state.counts.removed
        if removed > self._removed and time.monotonic() > self._removed_at + 10:
            logger.warning(
                "%s: %d jobs were not done, because retention, a purge, expiry or compaction removed their "
                "messages first",
                self,
                removed - self._removed,
            )
            self._removed, self._removed_at = removed, time.monotonic()

    def _note_limit(self) -> None:
        core, jobs = self.core, self.core.state.jobs
        nearly_full = len(jobs) > core.max_open * 0.9 and core.state.next < core.end
        if not self.limit and core.is_full:
            self.limit = (
                f"{self} has {len(jobs)} open jobs, of which {len(jobs.delayed)} are delayed, and takes no "
                "further messages until some are finished; queues.max.open.jobs is the limit"
            )
            if jobs.dying and self._letters_problem:
                self.limit += f"; {len(jobs.dying)} cannot become dead letters: {self._letters_problem}"
            logger.warning("%s", self.limit)
        elif self.limit and not nearly_full:
            self.limit = ""
            logger.info("%s takes further messages again", self)
        else:
            return
        for call, sender in self._senders.items():
            sender.limit = self.limit
            core.news[call] = None

    # -- storing -----------------------------------------------------------------------------------------

    async def _write(self) -> None:
        core = self.core
        while True:
            while not core.changed and not core.urgent:
                self._write_at = math.inf
                await self._to_write.wait()
            self._write_at = trio.current_time() + LAZY_SECONDS
            if not core.urgent:
                with trio.move_on_at(self._write_at):
                    while not core.urgent:
                        await self._to_write.wait()
            self.check()
            core.state.log_epoch = self.partition.data.log.last_epoch
            parts = core.begin_write()
            self._fence.number = core.begun
            await self._ask_store(Request(kind=Request.WRITE, fence=self._fence, parts=parts))
            core.end_write()
            self._wrote.set()
            self._wrote = trio.Event()
            if core.state.jobs.dying:
                self._to_bury.set()
            self.step()

    async def _ask_store(self, request: Request) -> None:
        if (await self._store.ask(request)).outcome != Answer.OK:
            raise deposed(self.partition)

    async def stored(self) -> None:
        """Wait until the current state is stored. Raises RpcFailedError."""
        core = self.core
        number = core.begun + core.changed
        core.urgent |= core.changed
        self.step()
        while core.written < number:
            self.check()
            await self._wrote.wait()

    async def delete(self) -> None:
        """End the queue, and remove its state."""
        self.end(rpc_error(StatusCode.NOT_FOUND, f"{self} was deleted"))
        answer = await self._store.ask(Request(kind=Request.DELETE, fence=self._fence))
        if answer.outcome == Answer.FENCED:
            raise deposed(self.partition)

    # -- dead letters ------------------------------------------------------------------------------------

    async def _bury(self) -> None:
        while True:
            try:
                async with self._letters_turn:
                    await self._bury_all()
            except (RpcFailedError, MetadataError, _LettersError) as error:  # noqa: PERF203 (it waits)
                self._note_letters_problem(error)
                await trio.sleep(AGAIN_SECONDS)
            else:
                await self._to_bury.wait()

    async def _bury_all(self) -> None:
        """Store the letters of the jobs that are dying now."""
        core, dying = self.core, self.core.dying()
        while dying:
            stream = await self._dead_letters.create_stream(self.partition.stream)
            letters, removed = await self._letters_of(dying[:LETTERS_AT_ONCE])
            core.use_dead_stream(stream.stream_id.bytes)
            until = 0
            if letters:
                since = core.since(letters)
                request = pb.LettersRequest(queue=self._id, since=since, letters=letters.values())
                until = (await self._dead_letters.ask(stream, request)).next
            core.buried(list(letters), removed, until)
            del dying[: len(letters) + len(removed)]
            self._letters_problem = ""
            self.step()

    async def _letters_of(self, offsets: list[int]) -> tuple[dict[int, bytes], list[int]]:
        """Return the letters of the first few dying jobs, and those among them without a message."""
        letters: dict[int, bytes] = {}
        removed: list[int] = []
        at = size = 0
        while at < len(offsets) and size < MAX_BYTES:
            near = offsets[at : bisect_left(offsets, offsets[at] + 4 * NEAR)]
            frames, following = await self._frames(near[0], near[-1] + 1, near)
            found = {message.offset: message for message in messages_in(frames)}
            for offset in near[: bisect_left(near, following)]:
                at += 1
                if offset not in found:
                    removed.append(offset)
                    continue
                job = self.core.state.jobs.tracked[offset]
                letters[offset] = letter_of(found[offset], self._id, self._group, job.reason, job.failures)
                size += len(letters[offset])
        return letters, removed

    def _note_letters_problem(self, error: Exception) -> None:
        status = status_of(error)
        if status is not None and status.status_message != self._letters_problem and self.runs:
            self._letters_problem = status.status_message
            stream = self.partition.stream.name + SUFFIX
            logger.warning("%s: jobs wait for stream %s: %s", self, shown(stream), status.status_message)

    async def _settle_letters(self) -> None:
        """Store the letters that an earlier leader may have stored, so that the state knows all."""
        await self.stored()
        try:
            await self._bury_all()
        except _LettersError as error:
            raise rpc_error(StatusCode.UNAVAILABLE, self._letters_problem) from error

    async def retry_dead(self) -> tuple[int, int, int]:
        """Open the dead jobs again. Returns the numbers of `RetryDeadJobsResponse`."""
        core, letters, retried = self.core, self.core.state.letters, 0
        async with self._letters_turn:
            await self._settle_letters()
            stream = await self._dead_letters.find_stream(self.partition.stream)
            missing = core.use_dead_stream(b"" if stream is None else stream.stream_id.bytes)
            while stream is not None and letters.first < letters.until:
                if (room := core.max_open - len(core.state.jobs)) <= 0:
                    break
                request = pb.LettersRequest(
                    queue=self._id, since=letters.first, until=letters.until, most=min(room, LETTERS_AT_ONCE)
                )
                found = await self._dead_letters.ask(stream, request)
                retried += core.revive(dict(zip(found.jobs, found.offsets, strict=True)), found.next)
                self.step()
            if letters.first >= letters.until:
                missing += core.forget_dead()
            remaining = core.state.counts.dead
            await self.stored()
        return retried, remaining, missing

    async def purge_dead(self) -> int:
        """Let the dead jobs stay dead. Returns their number."""
        async with self._letters_turn:
            await self._settle_letters()
            count = self.core.forget_dead()
            await self.stored()
        return count


class _LettersError(Exception):
    """The letters that replace the messages of some jobs cannot be read now."""

    def __init__(self, offsets: Sequence[int]) -> None:
        super().__init__(offsets)
        self.offsets = offsets
