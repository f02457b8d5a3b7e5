"""Erases messages or a key for the command line and the console, with their dead letters.

Invariant: a copy that the erasure does not reach is named in the `notes` of its report.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

from liftbridge.admin.deferred import lc
from liftbridge.admin.formatting import plain
from liftbridge.protocol.names import DEAD_LETTER_HEADER, DEAD_LETTER_SUFFIX

_OFFSETS_PER_CALL = 1000
_LATER = (
    "mirrors follow when they reach this cluster, and reads of a bucket after the next backup to it; its "
    "objects keep the bytes until their backups are deleted"
)
_NOT_REACHED = (
    "not reached: backup files, exported tables, streams that were restored or copied before now, disk "
    "snapshots, the files of former replicas on stopped servers, and what subscribers were sent"
)


@dataclass
class DeadLetterErasure:
    """What became of the copies in the dead-letter stream.

    Attributes:
        found: the offsets of the letters that copy erased messages, or None if they could not be searched.
        remaining: what the user has to do about letters that were not erased.
    """

    found: list[int] | None = field(default_factory=list)
    erasures: list[lc.Erasure] = field(default_factory=list)
    remaining: list[str] = field(default_factory=list)


@dataclass(frozen=True)
class ErasureReport:
    """The results of all partitions of a stream, and of its dead letters."""

    stream: str
    partitions: list[lc.Erasure]
    letters: DeadLetterErasure

    @property
    def pending(self) -> str:
        """The servers that may still have the bytes, each with the reason."""
        erasures = *self.partitions, *self.letters.erasures
        reasons = {each.broker: each.reason for done in erasures for each in done.pending}
        return "; ".join(f"{broker} ({reason})" for broker, reason in reasons.items())

    @property
    def complete(self) -> bool:
        return not self.pending

    @property
    def notes(self) -> list[str]:
        """The other places that have or had copies."""
        notes = []
        if any(each.offsets for each in self.letters.erasures):
            notes.append(
                f"the dead letters in stream {plain(self.stream + DEAD_LETTER_SUFFIX)} are erased too"
            )
        notes += self.letters.remaining
        if self.stream.endswith(DEAD_LETTER_SUFFIX):
            jobs = plain(self.stream.removesuffix(DEAD_LETTER_SUFFIX))
            notes.append(f"a dead letter is a copy of a job: erase the job in stream {jobs} too")
        if not all(each.recorded for each in self.partitions):
            notes.append(
                "mirrors and the history in a bucket may keep messages of the key that this cluster no "
                "longer had; upgrade all servers, run `liftbridge cluster upgrade finish`, and erase the "
                "key again. If the upgrade is finished, the cluster's record of erased keys is full, and "
                "only deleting a stream with erased keys makes room"
            )
        return [*notes, _LATER, _NOT_REACHED]


@dataclass(frozen=True)
class KeyErasureReport(ErasureReport):
    """The report for a key. `has_dead_letters` is whether the stream has, or may have, such a stream."""

    has_dead_letters: bool

    @property
    def summary(self) -> str:
        if self.pending:
            state = (
                "the key is unreadable on the servers that answer, but these may still have it on disk: "
                f"{self.pending}"
            )
            erasures = *self.partitions, *self.letters.erasures
            if all(each.recorded or each.offsets for each in erasures if each.pending):
                return (
                    f"{state}. The erasure is recorded, so a server that is down erases the key "
                    "automatically when it returns; repeat the erasure to check"
                )
            return f"{state}. The erasure could not be recorded for them, so repeat it until it succeeds"
        if not any(each.offsets for each in self.partitions):
            recorded = "; the erasure is recorded" if all(each.recorded for each in self.partitions) else ""
            return f"no replica of stream {plain(self.stream)} has a message with this key{recorded}"
        servers = sorted({broker for each in self.partitions for broker in each.erased_on})
        return f"stream {plain(self.stream)}: the key is erased on {plain(', '.join(servers))}"


async def erase_messages(
    client: lc.Client, stream: str, offsets: Sequence[int], partition: int | None
) -> ErasureReport:
    """Erase messages, and wait for the replicas. Raises LiftbridgeError."""
    done = await client.cluster.delete_message(stream, offsets, partition=partition)
    dead = stream + DEAD_LETTER_SUFFIX
    letters = DeadLetterErasure(found=None)
    try:
        streams = (await client.metadata([stream, dead])).streams
        times = await _find_letters(client, dead, done) if dead in streams else {}
        letters.found = list(times)
        own = [
            offset
            for offset, time in times.items()
            if _is_own_letter(streams.get(stream), streams[dead], time)
        ]
    except lc.LiftbridgeError as error:  # the erasure itself has still succeeded
        letters.remaining.append(f"stream {plain(dead)} may have dead letters that are copies: {error}")
        return ErasureReport(stream, [done], letters)
    for first in range(0, len(own), _OFFSETS_PER_CALL):
        some = own[first : first + _OFFSETS_PER_CALL]
        try:
            letters.erasures.append(await client.cluster.delete_message(dead, some, partition=0))
        except lc.LiftbridgeError as error:  # for example, the login may erase only in the stream itself
            letters.remaining.append(
                f"dead letters still have a copy: erase them with {_command(dead, some)}; that has failed "
                f"here: {error}"
            )
    if others := sorted(times.keys() - own):
        letters.remaining.append(
            "dead letters that are older than the stream may be copies too: check them, and erase them "
            f"with {_command(dead, others)}"
        )
    return ErasureReport(stream, [done], letters)


def _command(stream: str, offsets: Sequence[int]) -> str:
    return f"`liftbridge stream delete-message {plain(stream)} {' '.join(map(str, offsets))}`"


def _is_own_letter(stream: lc.StreamInfo | None, dead: lc.StreamInfo, job_time: int) -> bool:
    """Return false if a letter may be from a deleted stream of the same name, which had other messages."""
    return stream is not None and max(dead.creation_timestamp, job_time) >= stream.creation_timestamp


async def _find_letters(client: lc.Client, dead: str, done: lc.Erasure) -> dict[int, int]:
    """Return the offsets of the dead letters of erased messages, each with the timestamp of its job."""
    offset, time = f"{DEAD_LETTER_HEADER}Offset", f"{DEAD_LETTER_HEADER}Timestamp"
    jobs = {b"%d" % each for each in done.offsets}
    headers = {
        f"{DEAD_LETTER_HEADER}Partition": b"%d" % done.partition,
        offset: next(iter(jobs)) if len(jobs) == 1 else None,
    }
    async with client.subscribe(
        dead, 0, start="earliest", stop="latest", headers=headers, resume=True, keep_paused=True
    ) as letters:
        return {
            each.offset: int(stored) if (stored := each.headers.get(time, b"")).isdigit() else 0
            async for each in letters
            if each.headers[offset] in jobs
        }


async def erase_key(client: lc.Client, stream: str, key: bytes, *, wait: float = 60.0) -> KeyErasureReport:
    """Erase a key, and wait up to `wait` seconds for the replicas. Raises LiftbridgeError."""
    from liftbridge.core.metadata.validation import dead_letter_namespace  # which is slow to import

    done = await client.cluster.erase_key(stream, key, wait=wait)
    dead = stream + DEAD_LETTER_SUFFIX
    letters = DeadLetterErasure()
    advice = f"dead letters may have copies: erase the key in stream {plain(dead)} too"
    try:
        if (found := (await client.metadata([dead])).streams.get(dead)) is None:
            return KeyErasureReport(stream, done, letters, has_dead_letters=False)
        if dead_letter_namespace(dead, found.subject) is None:  # a user's stream may have other messages too
            letters.remaining.append(advice)
        else:
            letters.erasures = await client.cluster.erase_key(dead, key, wait=wait)
    except lc.LiftbridgeError as error:  # the erasure itself has still succeeded
        letters.remaining.append(f"{advice}; that has failed here: {error}")
    return KeyErasureReport(stream, done, letters, has_dead_letters=True)
