"""The dead jobs of a running queue: stores their letters, and retries or drops them.

A dead job has no state of its own. It is a letter of the queue in a range of the dead-letter stream
(`Letters` in `core/queues/state.py`).

Invariants:
- The lock is held while letters are stored, and while jobs are changed that were found by their letters.
- A letter never replaces a message that was erased.

Tests: tests/system/server/test_server_queues.py, tests/system/server/test_server_queue_commands.py.
"""

from __future__ import annotations

import logging
from bisect import bisect_left
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

import trio

from liftbridge.broker.internal_streams.creation import messages_in
from liftbridge.broker.partitions.publisher import Signal
from liftbridge.broker.queues.dead_letters import MAX_BYTES, DeadLetters, job_of, letter_of, queue_id
from liftbridge.core.metadata.validation import shown
from liftbridge.core.queues.core import NEAR
from liftbridge.net.rpc import RpcFailedError, StatusCode, rpc_error
from liftbridge.net.rpc.errors import status_of
from liftbridge.proto import api_pb2, queue_pb2
from liftbridge.proto import queue_state_pb2 as pb
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.util.words import DEAD_LETTER_SUFFIX

if TYPE_CHECKING:
    from liftbridge.broker.queues.running import RunningQueue

# The pause after dead letters could not be stored or read.
RETRY_SECONDS = 1.0
LETTERS_AT_ONCE = 1000

logger = logging.getLogger("liftbridge.queues")


class LettersUnavailableError(RpcFailedError):  # type: ignore[misc]
    """The letters that replace the messages of some jobs cannot be read now."""

    def __init__(self, text: str, offsets: Sequence[int]) -> None:
        super().__init__(rpc_error(StatusCode.UNAVAILABLE, text).status)
        self.offsets = offsets


class DeadJobs:
    """See the module. Methods raise RpcFailedError and MetadataError.

    Attributes:
        problem: why the dead-letter stream could not be used last. Empty after it has taken letters.
        wakeup: set it when jobs are dying.
    """

    def __init__(self, queue: RunningQueue, dead_letters: DeadLetters) -> None:
        self.problem = ""
        self.wakeup = Signal()
        self._queue, self._core, self._partition = queue, queue.core, queue.partition
        self._dead_letters = dead_letters
        self._id = queue_id(queue.partition, queue.name.group, queue.core.state.letters)
        self._lock = trio.Lock()

    # -- storing letters ---------------------------------------------------------------------------------

    async def run(self) -> None:
        """Store the letters of dying jobs, until cancelled."""
        while True:
            try:
                async with self._lock:
                    await self._bury_all()
            except (RpcFailedError, MetadataError) as error:  # noqa: PERF203 (it waits)
                self._note_problem(error)
                await trio.sleep(RETRY_SECONDS)
            else:
                await self.wakeup.wait()

    @asynccontextmanager
    async def settled(self) -> AsyncIterator[None]:
        """Store the letters of dying jobs, and no others during the block. The state then knows all letters,
        also those that an earlier leader has stored."""
        async with self._lock:
            await self._queue.stored()
            await self._bury_all()
            yield

    async def _bury_all(self) -> None:
        core, dying = self._core, self._core.dying()
        while dying:
            stream = await self._dead_letters.create_stream(self._partition.stream)
            letters, removed = await self._letters_of(dying[:LETTERS_AT_ONCE])
            core.use_dead_stream(stream.stream_id.bytes)
            until = 0
            if letters:
                since = core.since(letters)
                request = pb.LettersRequest(queue=self._id, since=since, letters=letters.values())
                until = (await self._dead_letters.ask(stream, request)).next
            core.buried(list(letters), removed, until)
            del dying[: len(letters) + len(removed)]
            self.problem = ""
            self._queue.step()

    async def _letters_of(self, offsets: list[int]) -> tuple[dict[int, bytes], list[int]]:
        """Return the letters of the first few dying jobs, and those among them without a message."""
        letters: dict[int, bytes] = {}
        removed: list[int] = []
        at = size = 0
        while at < len(offsets) and size < MAX_BYTES:
            near = offsets[at : bisect_left(offsets, offsets[at] + 4 * NEAR)]
            frames, following = await self._queue.read(near[0], near[-1] + 1, near)
            found = {message.offset: message for message in messages_in(frames)}
            for offset in near[: bisect_left(near, following)]:
                at += 1
                if offset not in found:
                    removed.append(offset)
                    continue
                job, group = self._core.state.jobs.tracked[offset], self._queue.name.group
                letters[offset] = letter_of(found[offset], self._id, group, job.reason, job.failures)
                size += len(letters[offset])
        return letters, removed

    def _note_problem(self, error: Exception) -> None:
        status = status_of(error)
        if status is not None and status.status_message != self.problem and self._queue.runs:
            self.problem = status.status_message
            stream = self._partition.stream.name + DEAD_LETTER_SUFFIX
            logger.warning("%s: jobs wait for stream %s: %s", self._queue, shown(stream), self.problem)

    # -- letters in place of messages --------------------------------------------------------------------

    async def copies(self, offsets: list[int]) -> tuple[list[api_pb2.Message], int | None]:
        """Return retried jobs whose messages are gone, as their letters have them, and the first of the
        offsets that was not read. Raises LettersUnavailableError."""
        erased = self._erased(offsets, missing_below=offsets[-1] + 1)
        wanted = [offset for offset in offsets if offset not in erased]
        if not wanted:
            return [], None
        request = pb.LettersRequest(queue=self._id, offsets=map(self._core.letter_of, wanted))
        try:
            stream = await self._dead_letters.find_stream(self._partition.stream)
            if stream is None or stream.stream_id.bytes != self._core.state.letters.stream_id:
                return [], None
            answer = await self._dead_letters.ask(stream, request)
        except (RpcFailedError, MetadataError) as error:
            self._note_problem(error)
            raise LettersUnavailableError(self.problem, wanted) from error
        jobs = [job_of(api_pb2.Message.FromString(letter)) for letter in answer.letters]
        return jobs, next(iter(wanted[len(answer.offsets) :]), None)

    def _erased(self, offsets: Sequence[int], missing_below: int) -> set[int]:
        """Return the jobs that were erased. The metadata forgets old erasures, and from then on this includes
        all that may have been. Only those below `missing_below` are known to have no message."""
        erasures = self._partition.model.erasures
        doubtful = min(erasures.end, missing_below) if erasures.forgotten else 0
        return {each for each in offsets if each < doubtful} | set(erasures.offsets).intersection(offsets)

    # -- for operators -----------------------------------------------------------------------------------

    async def find(self, *, start: int = 0, job: int | None = None) -> list[queue_pb2.DeadJob]:
        """Return the next dead jobs from a letter on, or only that with an offset."""
        letters, group = self._core.state.letters, self._queue.name.group
        return await self._dead_letters.find(self._partition, group, letters, start, LETTERS_AT_ONCE, job)

    def revive(self, dead: Sequence[queue_pb2.DeadJob]) -> int:
        """Open dead jobs again, except erased ones. Returns how many are open."""
        erased = self._erased([each.offset for each in dead], self._partition.data.start_offset)
        return self._core.revive({each.offset: each.letter for each in dead if each.offset not in erased})

    async def retry_all(self) -> pb.Changed:
        """Open the dead jobs again, as far as the queue has room."""
        core, changed = self._core, pb.Changed()
        async with self.settled():
            while dead := await self.find():
                if not (dead := dead[: core.vacancies]):
                    changed.remaining = core.state.counts.dead
                    break
                changed.jobs += self.revive(dead)
                core.skip_letters(dead[-1].letter + 1)
                self._queue.step()
            else:
                changed.missing = core.forget_dead()
            await self._queue.stored()
        return changed

    async def drop_all(self) -> int:
        """Let the dead jobs stay dead. Returns their number."""
        async with self.settled():
            count = self._core.forget_dead()
            await self._queue.stored()
        return count
