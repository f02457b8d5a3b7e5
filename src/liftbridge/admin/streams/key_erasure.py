"""Erases a key for the command line and the console, and describes what remains of it."""

from __future__ import annotations

from dataclasses import dataclass

from liftbridge.admin.deferred import lc
from liftbridge.admin.formatting import plain
from liftbridge.protocol.names import DEAD_LETTER_SUFFIX


@dataclass(frozen=True)
class KeyErasureReport:
    """The results of all partitions, and whether the stream has dead letters, which may copy the key."""

    stream: str
    partitions: list[lc.Erasure]
    has_dead_letters: bool

    @property
    def complete(self) -> bool:
        return all(each.complete for each in self.partitions)

    @property
    def summary(self) -> str:
        pending = {each.broker: each.reason for done in self.partitions for each in done.pending}
        if pending:
            left = "; ".join(f"{broker} ({reason})" for broker, reason in pending.items())
            return (
                f"these servers may still have the key on disk: {left}. Repeat the erasure until it succeeds"
            )
        if not any(each.offsets for each in self.partitions):
            return f"no replica of stream {plain(self.stream)} has a message with this key"
        servers = sorted({broker for each in self.partitions for broker in each.erased_on})
        return f"stream {plain(self.stream)}: the key is erased on {plain(', '.join(servers))}"

    @property
    def notes(self) -> list[str]:
        """The other places in which the key may have to be erased."""
        notes = []
        dead = plain(self.stream + DEAD_LETTER_SUFFIX)
        if self.has_dead_letters:
            notes.append(f"dead letters may have copies: erase the key in stream {dead} too")
        if not all(each.offsets for each in self.partitions):
            notes.append("if a mirror keeps messages longer than this stream, erase the key there too")
        if not any(each.offsets for each in self.partitions):
            notes.append(
                "reads of the history in object storage still return the key; to hide it there, publish a "
                "message with it to its partition, and erase it again"
            )
        notes.append("a mirror on a release before 0.6.0 may keep older values: upgrade it, and erase there")
        return notes


async def erase_key(client: lc.Client, stream: str, key: bytes, *, wait: float = 60.0) -> KeyErasureReport:
    """Erase a key, and wait up to `wait` seconds for the replicas. Raises LiftbridgeError."""
    done = await client.cluster.erase_key(stream, key, wait=wait)
    dead = stream + DEAD_LETTER_SUFFIX
    try:
        has_dead_letters = dead in (await client.metadata([dead])).streams
    except lc.LiftbridgeError:
        has_dead_letters = True  # the erasure itself has still succeeded
    return KeyErasureReport(stream, done, has_dead_letters)
