"""The handler of `DeleteMessages`, which erases single messages or a whole key.

An operator can call any server. That server asks the partition leader whether the offsets are committed,
and then commits one metadata operation that lists them. Every replica erases them, including replicas
that were down at the time (`partitions/maintenance/eraser.py`). Finally the server asks each replica for its
progress (`answers.py`) and reports it.

A key is erased as its newest offsets, with an entry that covers the rest (`core/metadata/erasures.py`). The
entry reaches as far as the partition has had the key or has removed any message, because backups, mirrors
and other replicas may still have those.

The dead letters of the erased messages are then erased in the same way (`letters.py`). They belong to their
stream, so the caller needs no permission for them.

Invariants:
- Only committed offsets are erased, so no later message can be assigned an erased offset.
- In a keyed stream, a user cannot erase a key's newest message without its older ones.
- In a compacted stream, the newest message of a key takes along those that it has superseded.
- When a call returns, no replica delivers the messages any more (`partitions/reading/erasure_guard.py`).
  The exception is a leader that goes on without the controller and does not answer. The response says so.
- A replica is reported as done only if it has confirmed that itself.
- A response has no pending entry only if the dead letters are gone too.
- A repeated request for offsets erases nothing more, except dead letters that an earlier one did not reach.

Tests: tests/cli/transfer/test_erasure_everywhere.py, tests/system/server/test_server_erasures.py.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import NamedTuple
from weakref import WeakValueDictionary

import trio

from liftbridge._log import hashes_of_key
from liftbridge.broker.authz.access import AccessControlService
from liftbridge.broker.authz.audit import log_erasure
from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.erasure.answers import (
    ERASE_TIMEOUT,
    ERASURE_STATE,
    FIND_KEY,
    FIND_LETTERS,
    PLAN_ERASURE,
    ErasureRequestHandler,
)
from liftbridge.broker.erasure.batches import KeyBatcher, KeyErasure
from liftbridge.broker.partitions.maintenance.erased_keys import erased_key
from liftbridge.broker.partitions.reading.erasure_guard import SILENT_LEADER_RISK
from liftbridge.broker.partitions.service import PartitionService
from liftbridge.broker.requests import NoResponse, answered
from liftbridge.broker.services import ServiceRegistry
from liftbridge.broker.stream_info.offsets import leader_unavailable
from liftbridge.core.metadata.durability import dead_letters_of
from liftbridge.core.metadata.erasures import (
    EARLIER_OFFSET,
    ERASED_KEY,
    KEPT,
    MAX_AT_ONCE,
    WHOLE_KEY,
    check_offsets,
    end_of_keys,
    has_room_for_keys,
    ids_at,
    keys_at,
    unrecorded_keys,
)
from liftbridge.core.metadata.model import PartitionRecord, StreamRecord
from liftbridge.core.metadata.pausing import named_partition
from liftbridge.core.metadata.stream_operations import EraseMessagesOperation
from liftbridge.core.metadata.validation import check_purge_stream
from liftbridge.net.rpc import CallContext
from liftbridge.proto import cluster_pb2, internal_pb2
from liftbridge.protocol.feature_levels import FeatureLevel
from liftbridge.protocol.keys import partition_of_key
from liftbridge.protocol.metadata_errors import MetadataError, invalid
from liftbridge.protocol.names import DEAD_LETTER_SUFFIX
from liftbridge.protocol.reasons import Reason

# How long a call waits for the leader of the partition.
LEADER_TIMEOUT = 5.0
# A replica waits for its erasure to finish before it responds. This is the extra time allowed for the
# response to arrive.
RESPONSE_TIMEOUT = 2.0
# A search for a key may take this share of the caller's time, so that the response can name a silent replica.
SEARCH_SHARE = 0.8
_SILENT = "it does not answer"

_logger = logging.getLogger("liftbridge.cleaner")


class _FoundKey(NamedTuple):
    """The result of the search for a key in one partition.

    Attributes:
        offsets: its newest offsets.
        whole_key: the `WHOLE_KEY` that erases it, or nothing if the cluster cannot record that.
        leader_epoch: the epoch of the leader that has searched.
        unsearched: why some replicas may keep it.
        set_aside: the replicas that have messages outside of their logs, which nobody searches.
    """

    offsets: list[int]
    whole_key: bytes
    leader_epoch: int
    unsearched: dict[str, str]
    set_aside: dict[str, str]


class EraseHandler:
    """The handler of erasure requests from operators, restores and mirrors."""

    def __init__(self, services: ServiceRegistry) -> None:
        self._controller = services[ClusterService].controller
        self._requests = services[ClusterService].cluster.requests
        self._pausing = services[PartitionService].pausing
        self._guard = services[PartitionService].erasure_guard
        self._authorizer = services[AccessControlService].authorizer
        self._answers = ErasureRequestHandler(services)
        self._batchers = WeakValueDictionary[tuple[str, int, int], KeyBatcher]()

    async def erase(
        self, request: cluster_pb2.DeleteMessagesRequest, context: CallContext
    ) -> cluster_pb2.DeleteMessagesResponse:
        """Erase messages and their dead letters, and return each replica's progress. Raises MetadataError."""
        check_purge_stream(request.stream)
        if request.key and request.offsets:
            raise invalid("specify either a key or offsets")
        if not request.key and (request.offsets or not request.stream_id):
            check_offsets(request.offsets)
        await self._controller.refresh()
        found = await self._find_key(request, context.deadline) if request.key else None
        offsets = sorted(set(request.offsets)) if found is None else found.offsets
        empty = set(offsets).intersection(self._resolve(request)[1].erasures.offsets)
        new = [offset for offset in offsets if offset not in empty]
        if found is not None and (new or found.whole_key):
            empty.update(await self._commit_key(request, new, found, context))
        elif new:
            empty.update(await self._commit_offsets(request, new, context))
        stream, metadata = self._resolve(request)
        response = cluster_pb2.DeleteMessagesResponse(
            stream_id=str(stream.stream_id), partition=metadata.id, empty=sorted(empty)
        )
        if found is not None:
            response.offsets.extend(offsets)
            response.key_recorded = bool(found.whole_key)
            if not stream.settings.is_keyed:
                response.next_partition = (metadata.id + 1) % len(stream.partitions)
        letters = cluster_pb2.DeleteMessagesResponse()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(
                self._erase_letters, stream, request, context, letters, not response.next_partition
            )
            await self._add_progress(response, stream, offsets, found, context.deadline)
        _add_letters(response, letters)
        return response

    async def _add_progress(
        self,
        response: cluster_pb2.DeleteMessagesResponse,
        stream: StreamRecord,
        offsets: Sequence[int],
        found: _FoundKey | None,
        deadline: float,
    ) -> None:
        """Add each replica's state to a response. A request that names nothing asks about all erasures."""
        metadata = stream.partitions[response.partition]
        if found is None and not offsets:
            offsets = metadata.erasures.offsets
        states = dict.fromkeys(metadata.replicas, internal_pb2.ErasureAnswer(erased=True))
        if offsets or metadata.erasures.whole_keys:
            states = await self._progress(stream, metadata, offsets, deadline)
        unsearched = {} if found is None else await self._unsearched(stream, metadata, found)
        states |= {broker: internal_pb2.ErasureAnswer(hindrance=why) for broker, why in unsearched.items()}
        for broker, answer in states.items():
            if answer.erased:
                response.erased_on.append(broker)
            else:
                reason = answer.hindrance or "it is still rewriting the segment"
                # A client waits by asking for the offsets, which would leave out the unsearched replicas.
                working = not (answer.hindrance or unsearched)
                response.pending.add(broker=broker, reason=reason, working=working)

    async def _erase_letters(
        self,
        stream: StreamRecord,
        request: cluster_pb2.DeleteMessagesRequest,
        context: CallContext,
        outcome: cluster_pb2.DeleteMessagesResponse,
        is_last_partition: bool,
    ) -> None:
        """Erase the dead letters of what a request has erased, and describe the result in `outcome`."""
        dead = self._controller.state.streams.get(stream.name + DEAD_LETTER_SUFFIX)
        if dead is None:
            return
        letters = outcome.dead_letters
        letters.stream = dead.name
        target = partial(
            cluster_pb2.DeleteMessagesRequest, stream=dead.name, stream_id=str(dead.stream_id), partition=0
        )
        with trio.move_on_after(SEARCH_SHARE * max(0.0, context.deadline - trio.current_time())) as limit:
            try:
                if request.key or request.offsets:
                    letters.MergeFrom(await self._find_letters(stream, request, target()))
                # A stream that a user has created may have the key in other messages too. In any other, the
                # key is recorded once even without a letter, for those that only backups and mirrors have.
                is_own = dead_letters_of(self._controller.state.streams, stream.name) is not None
                if request.key and is_own and (letters.offsets or is_last_partition):
                    requests = [target(key=request.key)]
                else:
                    starts = range(0, len(letters.offsets), MAX_AT_ONCE)
                    requests = [target(offsets=letters.offsets[at : at + MAX_AT_ONCE]) for at in starts]
                # Without a letter, this asks about those that an earlier call has erased.
                for each in requests or [target()]:
                    outcome.pending.extend((await self.erase(each, context)).pending)
            except MetadataError as error:
                letters.problem = letters.problem or error.text.removeprefix("nothing was erased: ")
        if limit.cancelled_caught:
            letters.problem = "the call has run out of time"
        if letters.problem:
            reason = f"the dead letters in stream {dead.name!r} may have copies: {letters.problem}"
            leader = dead.partitions[0].leader or dead.partitions[0].replicas[0]
            outcome.pending.add(broker=leader, reason=reason, needs_repeat=True)

    async def _find_letters(
        self,
        stream: StreamRecord,
        request: cluster_pb2.DeleteMessagesRequest,
        dead: cluster_pb2.DeleteMessagesRequest,
    ) -> cluster_pb2.ErasedDeadLetters:
        """Ask the leader of `dead` for the dead letters of a request. Raises MetadataError."""
        await self._plan(dead, ())  # waits for a leader with an open log
        leader = self._resolve(dead)[1].leader
        question = self._question(stream, self._resolve(request)[1], request.offsets, 0)
        question.key = request.key
        answer = await self._requests.ask(leader, FIND_LETTERS, question)
        if not isinstance(answer, NoResponse):
            return answer
        record = self._controller.state.brokers.get(leader)
        if record is not None and record.feature_level < FeatureLevel.SAFE_DEFAULTS:
            problem = "their leader runs an older release, so upgrade it or elect another one"
            return cluster_pb2.ErasedDeadLetters(problem=problem)
        return cluster_pb2.ErasedDeadLetters(problem="their leader does not answer")

    async def _unsearched(
        self, stream: StreamRecord, metadata: PartitionRecord, found: _FoundKey
    ) -> dict[str, str]:
        """Return why replicas may keep a key, now that its erasure may have deleted what they set aside."""
        remaining = dict(found.set_aside)
        if found.whole_key:
            question = self._question(stream, metadata, (), 0)
            answers = await self._requests.ask_all(remaining, FIND_KEY, question, RESPONSE_TIMEOUT)
            remaining |= {
                broker: each.set_aside for broker, each in answered(answers).items() if not each.hindrance
            }
        return found.unsearched | {
            broker: f"the messages in {paths} are not searched, so delete them"
            for broker, paths in remaining.items()
            if paths
        }

    async def _progress(
        self, stream: StreamRecord, metadata: PartitionRecord, offsets: Sequence[int], deadline: float
    ) -> dict[str, internal_pb2.ErasureAnswer]:
        """Wait until the messages are hidden, and return the progress of all servers that have files."""
        wait = max(0.0, min(ERASE_TIMEOUT, (deadline - trio.current_time()) / 2))
        state = self._controller.state
        others = [
            broker.id
            for broker in state.brokers.values()
            if broker.id not in metadata.replicas and state.registry.alive(broker.id)
        ]
        former = dict[str, internal_pb2.ErasureAnswer]()

        async def ask_others() -> None:
            question = self._question(stream, metadata, offsets, wait)
            answers = await self._requests.ask_all(others, ERASURE_STATE, question, wait + RESPONSE_TIMEOUT)
            former.update((broker, each) for broker, each in answered(answers).items() if not each.erased)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._guard.wait_hidden, stream, [metadata.id])
            nursery.start_soon(ask_others)
            states = await self._states(stream, metadata, offsets, wait)
        if metadata.leader and states[metadata.leader].hindrance == _SILENT:
            reason = f"{_SILENT}; {SILENT_LEADER_RISK}"
            states[metadata.leader] = internal_pb2.ErasureAnswer(hindrance=reason)
        return states | former

    async def _commit_offsets(
        self, request: cluster_pb2.DeleteMessagesRequest, offsets: Sequence[int], context: CallContext
    ) -> Sequence[int]:
        """Record an operator's erasure of the sorted `offsets`. Returns those that had no message."""
        plan = await self._plan(request, offsets, checks_keys=True)
        if plan.refusal:
            raise MetadataError(Reason.FAILED_PRECONDITION, f"nothing was erased: {plan.refusal}")
        operation = await self._operation(*self._resolve(request), offsets, plan)
        with self._audited(request, offsets, context, lambda: 1):
            await self._controller.propose(operation)
        return plan.empty

    async def _commit_key(
        self,
        request: cluster_pb2.DeleteMessagesRequest,
        offsets: Sequence[int],
        found: _FoundKey,
        context: CallContext,
    ) -> Sequence[int]:
        """Like `_commit_offsets`, for a key. Its operation may have other keys too (`batches.py`)."""

        async def commit(keys: Sequence[KeyErasure]) -> set[int]:
            all_offsets = sorted({offset for each in keys for offset in each.offsets})
            plan = await self._plan(request, all_offsets)
            plan.keys.extend(each.entry for each in keys if each.entry)
            operation = await self._operation(*self._resolve(request), all_offsets, plan)
            whole_keys = b"".join(each.whole_key for each in keys)
            await self._controller.propose(
                replace(operation, whole_keys=whole_keys, leader_epoch=found.leader_epoch)
            )
            return set(plan.empty)

        key = KeyErasure(offsets, erased_key(request.key, offsets[-1]) if offsets else b"", found.whole_key)
        place = request.stream_id, request.partition, found.leader_epoch
        with self._audited(request, offsets, context, lambda: key.attempts):
            return await self._batchers.setdefault(place, KeyBatcher()).erase(key, commit)

    @contextmanager
    def _audited(
        self,
        request: cluster_pb2.DeleteMessagesRequest,
        offsets: Sequence[int],
        context: CallContext,
        attempts: Callable[[], int],
    ) -> Iterator[None]:
        """Log the erasure that the block commits. `attempts` tells how often it has begun to do that."""
        client = "" if self._authorizer is None else self._authorizer.client_of(context)
        partition = self._resolve(request)[1].id
        log = partial(log_erasure, client, request.stream, partition, offsets, context.peer)
        try:
            yield
        except MetadataError as error:
            if error.code is Reason.INTERNAL or attempts() > 1:  # it may have been committed anyway
                log(certain=False)
            raise
        except trio.Cancelled:
            if attempts():
                log(certain=False)
            raise
        log()

    async def _find_key(self, request: cluster_pb2.DeleteMessagesRequest, deadline: float) -> _FoundKey:
        """Search the replicas for a key. Raises MetadataError."""
        if not request.HasField("partition"):
            stream = self._controller.state.stream(request.stream)
            request.partition = (
                partition_of_key(request.key, len(stream.partitions)) if stream.settings.is_keyed else 0
            )
        await self._plan(request, ())  # waits for a leader with an open log
        stream, metadata = self._resolve(request)
        answers = await self._search_replicas(stream, metadata, request.key, deadline)
        if self._resolve(request)[1].leader_epoch != metadata.leader_epoch:
            raise MetadataError(Reason.UNAVAILABLE, "nothing was erased: the leader has changed; try again")
        offsets = sorted({offset for searched in answers.values() for offset in searched.offsets})[
            -MAX_AT_ONCE:
        ]
        hashes = hashes_of_key(request.key)
        if not offsets:  # a repeated request reports on the offset that the first one has erased
            listed = ERASED_KEY.iter_unpack(b"".join(metadata.erasures.keys))
            offsets = sorted(entry[0] for entry in listed if entry[1:] == hashes)[-1:]
        unsearched = {
            broker: searched.hindrance for broker, searched in answers.items() if searched.hindrance
        }
        # The erasure of an offset deletes them.
        set_aside = {
            broker: each.set_aside for broker, each in answers.items() if each.set_aside and not offsets
        }
        whole_key = b""
        if offsets or has_room_for_keys(self._controller.state.streams.values()):
            leader = answers[metadata.leader]
            last = max([leader.removed_end - 1, *offsets])
            whole_key = WHOLE_KEY.pack(last, *hashes, leader.time)
        return _FoundKey(offsets, whole_key, metadata.leader_epoch, unsearched, set_aside)

    async def _search_replicas(
        self, stream: StreamRecord, metadata: PartitionRecord, key: bytes, deadline: float
    ) -> dict[str, internal_pb2.KeyOffsets]:
        """Ask the leader for the offsets of a key, and the followers if it has none. Raises MetadataError.

        The leader's newest message of the key covers all replicas.
        """
        question = self._question(stream, metadata, (), 0)
        question.key = key

        async def search(brokers: Sequence[str]) -> dict[str, internal_pb2.KeyOffsets]:
            seconds = max(0.0, SEARCH_SHARE * (deadline - trio.current_time()))
            responses = await self._requests.ask_all(brokers, FIND_KEY, question, seconds)
            silent = internal_pb2.KeyOffsets(hindrance=_SILENT)
            return dict.fromkeys(brokers, silent) | answered(responses)

        answers = await search([metadata.leader])
        if reason := answers[metadata.leader].hindrance:
            text = f"nothing was erased: {metadata.leader} cannot search for the key, because {reason}"
            raise MetadataError(Reason.FAILED_PRECONDITION, f"{text}; see `liftbridge cluster status`")
        if not answers[metadata.leader].offsets:
            answers |= await search([broker for broker in metadata.replicas if broker != metadata.leader])
        return answers

    async def copy_erasures(
        self,
        stream: StreamRecord,
        partition: int,
        offsets: Sequence[int],
        ids: Sequence[bytes] = (),
        keys: Sequence[bytes] = (),
        *,
        only_stored: bool = False,
    ) -> None:
        """Repeat the erasures of an original stream in its restored copy or mirror. Raises MetadataError.

        `ids` and `keys` are as in `ErasedOffsetList`. With `only_stored`, offsets without a message are
        skipped. This does not wait until the replicas have finished.
        """
        request = cluster_pb2.DeleteMessagesRequest(
            stream=stream.name, stream_id=str(stream.stream_id), partition=partition
        )
        erasures = self._resolve(request)[1].erasures
        remembered = {*erasures.offsets, *(each for (each,) in EARLIER_OFFSET.iter_unpack(erasures.earlier))}
        unerased = [offset for offset in offsets if offset not in remembered]
        for first in range(0, len(unerased), MAX_AT_ONCE):
            if first:  # only a limited number of erasures may be incomplete
                await self._states(
                    *self._resolve(request), unerased[first - MAX_AT_ONCE : first], ERASE_TIMEOUT
                )
            new = sorted(unerased[first : first + MAX_AT_ONCE])
            plan = await self._plan(request, new)
            plan.ids.extend(ids)
            plan.keys.extend(keys)
            if new := sorted(set(new).difference(plan.empty if only_stored else ())):
                await self._controller.propose(await self._operation(*self._resolve(request), new, plan))
                _logger.info(
                    "%s/%d: erased %d offsets, as in the original stream", stream.name, partition, len(new)
                )

    async def copy_erased_keys(self, stream: StreamRecord, partition: int, whole_keys: bytes) -> None:
        """Repeat the `whole_keys` of an original stream, like `copy_erasures`."""
        request = cluster_pb2.DeleteMessagesRequest(
            stream=stream.name, stream_id=str(stream.stream_id), partition=partition
        )
        if new := unrecorded_keys(self._resolve(request)[1].erasures, whole_keys):
            end = end_of_keys(new)
            plan = await self._plan(request, [end - 1] if end else [])
            operation = await self._operation(*self._resolve(request), (), plan)
            await self._controller.propose(replace(operation, whole_keys=new))

    def _resolve(self, request: cluster_pb2.DeleteMessagesRequest) -> tuple[StreamRecord, PartitionRecord]:
        """Return the stream and partition of a request, and pin the request to the stream's UUID."""
        stream = self._controller.state.stream(request.stream)
        if request.stream_id not in ("", str(stream.stream_id)):
            raise MetadataError(Reason.STREAM_DELETED, f"stream {stream.name!r} was deleted meanwhile")
        request.stream_id = str(stream.stream_id)
        return stream, named_partition(stream, request.partition if request.HasField("partition") else None)

    async def _plan(
        self, request: cluster_pb2.DeleteMessagesRequest, offsets: Sequence[int], *, checks_keys: bool = False
    ) -> internal_pb2.ErasurePlan:
        """Ask the leader to check the sorted `offsets`. Raises MetadataError unless all are committed."""
        stream, metadata = self._resolve(request)
        state = self._controller.state
        where = f"partition {metadata.id} of stream {stream.name!r}"

        async def prepare(_: object) -> None:
            current = self._resolve(request)[1]
            # Such a paused partition has closed its log, so resume it before asking about its offsets.
            if current.paused and len(current.replicas) == 1 and not current.erasures.hides_messages:
                await self._pausing.resumed(stream.name, metadata.id)
            question.applied = state.applied_index

        question = self._question(stream, metadata, offsets, 0)
        question.skips_keys = not checks_keys
        responses = await self._requests.ask_leaders(
            stream.name,
            [metadata.id],
            PLAN_ERASURE,
            lambda _: question,
            LEADER_TIMEOUT,
            is_final=lambda _, plan: plan.leads,
            prepare=prepare,
        )
        if responses.pending:
            raise leader_unavailable("nothing was erased", stream.name, responses)
        (plan,) = responses.answers
        if offsets and offsets[-1] > plan.high_watermark:
            last = (
                f"the last one has offset {plan.high_watermark}"
                if plan.high_watermark >= 0
                else "it has none"
            )
            text = f"nothing was erased: {where} has no committed message at offset {offsets[-1]}; {last}"
            raise MetadataError(Reason.NOT_FOUND, text)
        return plan

    async def _operation(
        self,
        stream: StreamRecord,
        metadata: PartitionRecord,
        offsets: Sequence[int],
        plan: internal_pb2.ErasurePlan,
    ) -> EraseMessagesOperation:
        """Build the erasure operation.

        The metadata lists recent erasures. If that list would grow too long, the operation also carries the
        number of erasures that all replicas have completed, so that these can be dropped from the list.
        """
        states = {}
        if metadata.erasures.offsets and len(metadata.erasures.offsets) + len(offsets) > KEPT:
            states = await self._states(stream, metadata, (), 0)
        confirmed = min((state.confirmed for state in states.values()), default=0)
        return EraseMessagesOperation(
            stream.name,
            stream.stream_id,
            metadata.id,
            tuple(offsets),
            plan.leader_epoch,
            confirmed,
            tuple(states),
            ids_at(plan.ids, offsets),
            keys_at(plan.keys, offsets),
            keeps_earlier=True,
            inherited=plan.inherited,
        )

    async def _states(
        self, stream: StreamRecord, metadata: PartitionRecord, offsets: Sequence[int], wait: float
    ) -> dict[str, internal_pb2.ErasureAnswer]:
        """Ask all replicas for their progress. Each waits up to `wait` seconds for its erasure to finish."""
        question = self._question(stream, metadata, offsets, wait)
        responses = await self._requests.ask_all(
            metadata.replicas, ERASURE_STATE, question, wait + RESPONSE_TIMEOUT
        )
        silent = internal_pb2.ErasureAnswer(hindrance=_SILENT)
        # A slow server learns of the erasure late, but is worth waiting for.
        registry = self._controller.state.registry
        slow = (
            broker
            for broker in metadata.replicas
            if registry.alive(broker) and registry.impairment(broker).is_slowness
        )
        return (
            dict.fromkeys(metadata.replicas, silent)
            | dict.fromkeys(slow, internal_pb2.ErasureAnswer())
            | answered(responses)
        )

    def _question(
        self, stream: StreamRecord, metadata: PartitionRecord, offsets: Sequence[int], wait: float
    ) -> internal_pb2.ErasureQuestion:
        return internal_pb2.ErasureQuestion(
            stream_id=stream.stream_id.bytes,
            partition=metadata.id,
            offsets=offsets,
            applied=self._controller.state.applied_index,
            wait=wait,
        )


def _add_letters(
    response: cluster_pb2.DeleteMessagesResponse, letters: cluster_pb2.DeleteMessagesResponse
) -> None:
    """Add the outcome for the dead letters to a response, in which each server then has one entry."""
    response.dead_letters.SetInParent()
    response.dead_letters.MergeFrom(letters.dead_letters)
    entries = [*response.pending, *letters.pending]
    # The entry that needs most from the caller stands for its server.
    entries.sort(key=lambda each: (each.needs_repeat, not each.working))
    pending = {each.broker: each for each in entries}
    # A client waits by asking for the offsets, which would leave out the dead letters of a key.
    if any(each.needs_repeat for each in entries):
        for each in entries:
            each.working = False
    response.erased_on[:] = [broker for broker in response.erased_on if broker not in pending]
    merged = cluster_pb2.DeleteMessagesResponse(pending=pending.values())
    del response.pending[:]
    response.MergeFrom(merged)
