"""The dead jobs of a running queue: stores their dead letters, and retries or drops them.

A job that has failed permanently is "dying" until its dead letter is stored, and "dead" afterwards. The queue
does not track dead jobs individually. It records only an offset range of the dead-letter stream
(`DeadLetterRange` in `core/queues/state.py`), and finds its dead jobs by scanning that range.

Invariants:
- One lock serializes the storing of dead letters and the commands that look up and change dead jobs.
- A job whose message or key was erased is never rebuilt from its dead letter.

Tests: tests/system/server/test_server_queues.py, tests/system/server/test_server_queue_commands.py.
"""

from __future__ import annotations

import logging
from bisect import bisect_left
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Protocol

import trio

from liftbridge._log import ErasedKeys
from liftbridge.broker.partitions.reading.decoding import messages_in
from liftbridge.broker.partitions.replica.partition import PartitionReplica
from liftbridge.broker.queues.dead_letters import MAX_BYTES, DeadLetterStore, job_of, letter_of, queue_id
from liftbridge.core.metadata.erasures import erased_keys
from liftbridge.core.metadata.validation import shown
from liftbridge.core.queues.core import QueueStateMachine
from liftbridge.core.queues.reads import MAX_READ_GAP
from liftbridge.net.rpc import RpcFailedError, rpc_error
from liftbridge.net.rpc.errors import status_of
from liftbridge.proto import api_pb2, queue_pb2
from liftbridge.proto import queue_state_pb2 as pb
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.names import DEAD_LETTER_SUFFIX
from liftbridge.protocol.reasons import Reason
from liftbridge.util.wakeup import Wakeup

# The delay before retrying after dead letters could not be stored or read.
RETRY_DELAY = 1.0
DEAD_LETTER_BATCH_SIZE = 1000

logger = logging.getLogger("liftbridge.queues")


class RunningQueue(Protocol):
    """What the management of dead jobs needs of the class of this name in `running.py`."""

    name: pb.Name
    partition: PartitionReplica
    core: QueueStateMachine

    @property
    def runs(self) -> bool: ...
    def step(self) -> None: ...
    async def stored(self) -> None: ...
    async def read(self, first: int, limit: int, offsets: Sequence[int] = ()) -> tuple[bytes, int]: ...


class DeadLettersUnavailableError(RpcFailedError):  # type: ignore[misc]
    """Retried jobs cannot be delivered now, because the dead letters with their content are unreadable."""

    def __init__(self, text: str, offsets: Sequence[int]) -> None:
        super().__init__(rpc_error(Reason.UNAVAILABLE, text).status)
        self.offsets = offsets


class DeadJobManager:
    """The manager of one queue's dead jobs. Methods raise RpcFailedError and MetadataError.

    Attributes:
        problem: the last error from the dead-letter stream. It is cleared when dead letters are stored.
        wakeup: set by the queue when there are dead letters to store.
    """

    def __init__(self, queue: RunningQueue, dead_letters: DeadLetterStore) -> None:
        self.problem = ""
        self.wakeup = Wakeup()
        self._queue = queue
        self._core = queue.core
        self._partition = queue.partition
        self._dead_letters = dead_letters
        self._id = queue_id(queue.partition, queue.name.group, queue.core.state.letters)
        self._lock = trio.Lock()

    # -- storing dead letters ----------------------------------------------------------------------------

    async def run(self) -> None:
        """Store dead letters for jobs that have failed for good, until cancelled."""
        while True:
            try:
                async with self._lock:
                    await self._store_pending()
            except (RpcFailedError, MetadataError) as error:  # noqa: PERF203 (it waits)
                self._report_problem(error)
                await trio.sleep(RETRY_DELAY)
            else:
                await self.wakeup.wait()

    @asynccontextmanager
    async def settled(self) -> AsyncIterator[None]:
        """Store all pending dead letters, and prevent further ones from being stored during the block.

        Inside the block, the queue's state lists every message in the dead-letter stream, including those
        that a previous partition leader wrote.
        """
        async with self._lock:
            await self._queue.stored()
            await self._store_pending()
            yield

    async def _store_pending(self) -> None:
        core = self._core
        dying = self._core.dying()
        while dying:
            stream = await self._dead_letters.create_stream(self._partition.stream)
            letters, removed = await self._letters_of(dying[:DEAD_LETTER_BATCH_SIZE])
            core.use_dead_stream(stream.stream_id.bytes)
            until = 0
            if letters:
                since = core.since(letters)
                request = pb.LettersRequest(queue=self._id, since=since, letters=letters.values())
                request.more = len(dying) > len(letters) + len(removed)
                until = (await self._dead_letters.ask(stream, request)).next
            core.buried(list(letters), removed, until)
            del dying[: len(letters) + len(removed)]
            self.problem = ""
            self._queue.step()

    async def _letters_of(self, offsets: list[int]) -> tuple[dict[int, bytes], list[int]]:
        """Build dead letters for as many of the jobs as fit in one request.

        Returns the dead letters by job offset, and the offsets of the jobs whose messages are gone.
        """
        letters: dict[int, bytes] = {}
        removed: list[int] = []
        at = size = 0
        while at < len(offsets) and size < MAX_BYTES:
            near = offsets[at : bisect_left(offsets, offsets[at] + 4 * MAX_READ_GAP)]
            frames, next_offset = await self._queue.read(near[0], near[-1] + 1, near)
            by_offset = {message.offset: message for message in messages_in(frames)}
            for offset in near[: bisect_left(near, next_offset)]:
                at += 1
                if offset not in by_offset:
                    removed.append(offset)
                    continue
                job = self._core.state.jobs.tracked[offset]
                group = self._queue.name.group
                letters[offset] = letter_of(by_offset[offset], self._id, group, job.reason, job.failures)
                size += len(letters[offset])
        return letters, removed

    def _report_problem(self, error: Exception) -> None:
        status = status_of(error)
        if status is not None and status.status_message != self.problem and self._queue.runs:
            self.problem = status.status_message
            stream = self._partition.stream.name + DEAD_LETTER_SUFFIX
            logger.warning("%s: jobs wait for stream %s: %s", self._queue, shown(stream), self.problem)

    # -- dead letters in place of removed messages -------------------------------------------------------

    async def copies(self, offsets: list[int]) -> tuple[list[api_pb2.Message], int | None]:
        """Use dead letters to rebuild retried jobs whose original messages are no longer in the log.

        Returns the jobs, and the first offset that was not read, if any. Raises DeadLettersUnavailableError.
        """
        erased = self._erased(offsets, missing_below=offsets[-1] + 1)
        unerased = [offset for offset in offsets if offset not in erased]
        if not unerased:
            return [], None
        request = pb.LettersRequest(queue=self._id, offsets=map(self._core.letter_of, unerased))
        try:
            stream = await self._dead_letters.find_stream(self._partition.stream)
            if stream is None or stream.stream_id.bytes != self._core.state.letters.stream_id:
                return [], None
            answer = await self._dead_letters.ask(stream, request)
        except (RpcFailedError, MetadataError) as error:
            self._report_problem(error)
            raise DeadLettersUnavailableError(self.problem, unerased) from error
        jobs = [job_of(api_pb2.Message.FromString(letter)) for letter in answer.letters]
        keys = ErasedKeys(erased_keys(self._partition.metadata.erasures))
        jobs = [job for job in jobs if not keys.covers(job.key, job.offset)]
        return jobs, next(iter(unerased[len(answer.offsets) :]), None)

    def _erased(self, offsets: Sequence[int], missing_below: int) -> set[int]:
        """Return the job offsets that were erased, or may have been.

        The metadata lists only recent erasures. If older ones were dropped from that list, any job whose
        message is missing may have been erased. Jobs below `missing_below` are known to have no message.
        """
        erasures = self._partition.metadata.erasures
        doubtful = min(erasures.end, missing_below) if erasures.forgotten else 0
        return {each for each in offsets if each < doubtful} | set(erasures.offsets).intersection(offsets)

    # -- for operators -----------------------------------------------------------------------------------

    async def find(self, *, start: int = 0, job: int | None = None) -> list[queue_pb2.DeadJob]:
        """Return the next dead jobs from dead-letter offset `start` on, or only the given `job`."""
        letters = self._core.state.letters
        group = self._queue.name.group
        return await self._dead_letters.find(
            self._partition, group, letters, start, DEAD_LETTER_BATCH_SIZE, job
        )

    def revive(self, dead: Sequence[queue_pb2.DeadJob]) -> int:
        """Reopen dead jobs, except erased ones, and return how many were reopened."""
        erased = self._erased([each.offset for each in dead], self._partition.replica_log.start_offset)
        return self._core.revive({each.offset: each.letter for each in dead if each.offset not in erased})

    async def retry_all(self) -> pb.Changed:
        """Reopen as many dead jobs as the queue has room for."""
        core = self._core
        changed = pb.Changed()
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
        """Discard the dead jobs, so that they cannot be retried, and return their number."""
        async with self.settled():
            count = self._core.forget_dead()
            await self._queue.stored()
        return count
