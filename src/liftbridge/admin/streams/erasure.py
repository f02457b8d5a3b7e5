"""Describes the result of an erasure for the command line and the console.

Invariant: a copy that the erasure does not reach is named in the `notes` of its report.
"""

from __future__ import annotations

from dataclasses import dataclass

from liftbridge.admin.deferred import lc
from liftbridge.admin.formatting import plain
from liftbridge.protocol.names import DEAD_LETTER_SUFFIX

_LATER = "mirrors follow when they reach this cluster, and a bucket after the next backup to it"
_NOT_REACHED = (
    "not reached: backup files, exported tables, streams that were restored or copied before now, disk "
    "snapshots, old versions in a bucket, the files of former replicas on stopped servers, and what "
    "subscribers were sent"
)


@dataclass(frozen=True)
class ErasureReport:
    """The results of all partitions of a stream, which include its dead letters."""

    stream: str
    partitions: list[lc.Erasure]

    @property
    def pending(self) -> str:
        """The servers that may still have the bytes, each with the reason."""
        entries = (each for done in self.partitions for each in done.pending)
        return "; ".join(
            f"{each.broker} ({each.reason})"
            for each in {(each.broker, each.needs_repeat): each for each in entries}.values()
        )

    @property
    def needs_repeat(self) -> bool:
        """Whether a part of the erasure will not be completed by the servers themselves."""
        return any(
            each.needs_repeat or not (done.recorded or done.offsets)
            for done in self.partitions
            for each in done.pending
        )

    @property
    def complete(self) -> bool:
        return not self.pending

    @property
    def notes(self) -> list[str]:
        """The other places that have or had copies."""
        notes = []
        dead = plain(self.stream + DEAD_LETTER_SUFFIX)
        if any(each.dead_letters for each in self.partitions) and not self.needs_repeat:
            notes.append(f"the dead letters in stream {dead} are erased too")
        if older := [str(offset) for each in self.partitions for offset in each.older_dead_letters]:
            notes.append(
                "dead letters that are older than the stream may be copies too: check them, and erase them "
                f"with `liftbridge stream delete-message {dead} {' '.join(older)}`"
            )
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
    """The report for a key."""

    @property
    def summary(self) -> str:
        if self.pending:
            state = (
                "the key is unreadable on the servers that answer, but these may still have it on disk: "
                f"{self.pending}"
            )
            if not self.needs_repeat:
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


async def erase_key(client: lc.Client, stream: str, key: bytes, *, wait: float = 60.0) -> KeyErasureReport:
    """Erase a key, and wait up to `wait` seconds for the replicas. Raises LiftbridgeError."""
    return KeyErasureReport(stream, await client.cluster.erase_key(stream, key, wait=wait))
