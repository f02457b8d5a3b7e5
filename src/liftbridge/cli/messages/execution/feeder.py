"""Gives a member's batches to the program of `--exec`, and splits those that fail, as `policy.py` decides.

Invariants:
- A message stays pending until the program has succeeded with it or its dead letter is acked. Whatever is
  pending goes back to the consumer before a commit, also after Ctrl-C or an error.
- Runs follow the order of each partition, except for the probes of `--dead-letters`.
- Nothing sleeps here. The consumer delays a failing partition, and meanwhile delivers the others.
- The program is not started for a partition that the member has lost.
"""

from __future__ import annotations

import argparse
import shlex
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING

from liftbridge.admin.deferred import lc, trio
from liftbridge.admin.errors import CommandError
from liftbridge.cli.messages.execution.dead_letters import store_dead_letter
from liftbridge.cli.messages.execution.policy import FailureHistory, Verdict, probe_count, run_size
from liftbridge.cli.messages.execution.program import BatchProgram
from liftbridge.cli.messages.filters import SubscribeCommandFilter
from liftbridge.cli.messages.formats import formatter_of
from liftbridge.protocol.names import DEAD_LETTER_SUFFIX

if TYPE_CHECKING:
    from liftbridge.client import Message

_FAILURES_AT_END = 4  # after these, --until-end stops waiting for a message that could serve as a probe


class ProgramFeeder:
    """Runs the program on the batches of one consumer."""

    def __init__(
        self,
        options: argparse.Namespace,
        client: lc.Client,
        consumer: lc.Consumer,
        write_note: Callable[[str], None],
    ) -> None:
        self._options = options
        self._client = client
        self._consumer = consumer
        self._write_note = write_note
        self._program = BatchProgram(options.exec, write_note)
        self._format = formatter_of(options, several=True)
        self._filters = SubscribeCommandFilter(options)
        self._history = FailureHistory(dead_letters=options.dead_letters)
        self._pending: dict[int, list[Message]] = {}  # of the current batch, by partition
        self._handled_count = 0  # of the current batch
        self._redelivery_time = 0.0

    @property
    def batch_wait(self) -> float:
        """How long the next batch may take to fill. A long --batch-wait must not hold up a retry."""
        wait: float = self._options.batch_wait or 0.0
        until_retry = self._redelivery_time - trio.current_time()
        return min(wait, until_retry) if until_retry > 0 else wait

    async def feed(self, batch: Sequence[Message], commit: Callable[[], Awaitable[None]]) -> int:
        """Commit what the program handles of a batch, and return how many messages that is."""
        self._pending = {}
        self._handled_count = 0
        for message in batch:
            self._pending.setdefault(message.partition, []).append(message)
        try:
            healthy = [message for message in batch if not self._history.is_failing(message.partition)]
            if len({message.partition for message in healthy}) > 1:
                await self._run(healthy)
            for partition in list(self._pending):
                await self._feed_partition(partition)
        except BaseException:
            for partition in self._pending:
                self._give_back(partition, 0.0)
            if self._handled_count:
                with trio.CancelScope(shield=True):
                    await commit()
            raise
        if self._handled_count:
            await commit()
        return self._handled_count

    async def _feed_partition(self, partition: int) -> None:
        """Run the program until a partition has no pending messages."""
        history = self._history
        failing = 0  # how many of the first pending messages are known to contain a failure
        begins_split = False
        while pending := self._pending[partition]:
            if not self._owns(partition):
                self._give_back(partition, 0.0)
            elif history.was_probed(pending[0]):
                history.forget(partition)
                self._mark_handled(partition, 1)
            elif wait := history.time_to_retry(pending[0], trio.current_time()):
                self._give_back(partition, min(wait, history.next_delay(partition)))
            else:
                size = run_size(
                    len(pending), failing, try_first=begins_split or history.is_failing(partition)
                )
                failure = await self._run(pending[:size])
                begins_split = bool(failure) and not failing
                failing = size if failure else max(0, failing - size)
                if failure and size == 1:
                    await self._on_failure(pending[0], failure)
                    begins_split, failing = False, 0

    async def _run(self, messages: Sequence[Message]) -> str | None:
        """Run the program on the first pending messages of their partitions. Return any failure."""

        def on_success() -> None:
            self._history.record_success()
            for partition, count in Counter(message.partition for message in messages).items():
                self._history.forget(partition)
                self._mark_handled(partition, count)

        return await self._program.run(b"".join(map(self._format, messages)), on_success)

    async def _on_failure(self, message: Message, failure: str) -> None:
        """Store the dead letter of a message that has failed alone, or give the message back."""
        others_advance = self._history.has_progress_since_failure(message.partition)
        verdict, failures = self._history.record_failure(message, trio.current_time())
        reason = f"the program {failure}"
        place = f"offset {message.offset} of partition {message.partition}"
        if_bad = f"if the program's target works, the message is bad, and {self._skip_advice(message)}"
        diagnosis = f"it is bad, since other messages succeed; {self._skip_advice(message)}"
        if verdict is Verdict.DEAD_LETTER and self._owns(message.partition):
            dead = message.stream + DEAD_LETTER_SUFFIX
            try:
                await store_dead_letter(self._client, message, self._options.group, reason, failures)
            except lc.LiftbridgeError as error:
                diagnosis = f"stream {dead!r} cannot take its dead letter ({error}); {diagnosis}"
            else:
                self._history.record_dead_letter(message.partition)
                self._mark_handled(message.partition, 1)
                listing = f"liftbridge subscribe {shlex.quote(dead)} --until-end --json"
                self._write_note(f"{reason}; {place} is now a dead letter; `{listing}` lists them")
                return
        elif verdict in (Verdict.UNDECIDED, Verdict.PROBE):
            diagnosis = if_bad
            if verdict is Verdict.PROBE and await self._probe(message, failures):
                diagnosis = f"it becomes a dead letter only once a later message succeeds; {if_bad}"
                if self._options.stop is not None and failures >= _FAILURES_AT_END and not others_advance:
                    raise CommandError(f"{reason}; {place} is left for the next run; {diagnosis}")
        delay = self._history.next_delay(message.partition)
        self._give_back(message.partition, delay)
        delay = max(delay, self._history.time_to_retry(message, trio.current_time()))
        self._write_note(
            f"{reason}; {place} is not committed; {diagnosis}; retrying in {round(delay, 1):g} s"
        )

    async def _probe(self, suspect: Message, failures: int) -> bool:
        """Try later messages singly until one succeeds. Return whether the partition ends before that."""
        count = probe_count(failures)
        try:
            probes = await self._read_after(suspect, count + 1)
        except lc.LiftbridgeError as error:
            self._write_note(f"cannot read ahead in partition {suspect.partition}: {error}")
            return False
        for index, probe in enumerate(probes[:count]):
            on_success = partial(self._history.record_probe, probe, [suspect, *probes[:index]])
            if not self._owns(probe.partition) or not await self._program.run(
                self._format(probe), on_success
            ):
                return False
        return len(probes) <= count

    async def _read_after(self, suspect: Message, count: int) -> list[Message]:
        """Return up to `count` matching messages that follow a suspect, also beyond the current batch."""
        filters = self._filters
        # This subscription is not the group's, so the server does not omit what an operator has skipped.
        omitted = {suspect.offset}
        for group in (await self._client.cluster.groups([self._options.group])).groups.values():
            for position in group.positions:
                if (position.stream, position.partition) == (suspect.stream, suspect.partition):
                    omitted.update(position.skipped)
        later: list[Message] = []
        async with self._client.subscribe(
            suspect.stream,
            suspect.partition,
            start=suspect.offset,
            stop="latest",
            resume=True,
            subjects=filters.subjects,
            keys=filters.keys,
            headers=filters.headers,
        ) as messages:
            async for message in messages:
                if message.offset not in omitted and filters.matches(message):
                    later.append(message)
                if len(later) == count:
                    break
        return later

    def _skip_advice(self, message: Message) -> str:
        group = shlex.quote(self._options.group)
        return (
            f"`liftbridge group skip {group} --stream {shlex.quote(message.stream)} "
            f"--partition {message.partition} --offset {message.offset}` skips it"
        )

    def _owns(self, partition: int) -> bool:
        return partition in self._consumer.assignments.get(self._options.stream, ())

    def _mark_handled(self, partition: int, count: int) -> None:
        del self._pending[partition][:count]
        self._handled_count += count

    def _give_back(self, partition: int, delay: float) -> None:
        if pending := self._pending[partition]:
            self._consumer._retry_later(pending[0], delay)
            self._redelivery_time = max(self._redelivery_time, trio.current_time() + delay)
            pending.clear()
