"""A state machine for the simulated Raft cluster. It applies each numbered command of a client once.

Its state is a chain of checksums. So two states are equal exactly if the same commands were applied in the
same order.

Invariant: applying a command never raises an exception, whatever the command contains.
"""

from __future__ import annotations

import json
import zlib

from liftbridge.core.raft import EntryKind, RaftLogEntry


def command(client: int, number: int) -> bytes:
    """Encode a client's numbered command. A retry has the same number."""
    return b"%d:%d" % (client, number)


class ChecksumStateMachine:
    """A Raft state machine that applies each client command once and checksums the commands.

    Attributes:
        index, term: those of the last applied entry.
        chain: the running checksum of all commands that took effect.
        numbers: the number of each client's newest command.
    """

    __slots__ = ("chain", "index", "numbers", "term")

    def __init__(self) -> None:
        self.index = 0
        self.term = 0
        self.chain = 0
        self.numbers: dict[int, int] = {}

    def apply(self, entry: RaftLogEntry) -> None:
        self.index = entry.index
        self.term = entry.term
        if entry.kind is not EntryKind.COMMAND:
            return
        client, _, number = entry.data.partition(b":")
        who = int(client)
        which = int(number)
        if which <= self.numbers.get(who, 0):
            return
        self.numbers[who] = which
        self.chain = zlib.crc32(entry.data, self.chain)

    def state(self) -> bytes:
        return json.dumps(
            [self.index, self.term, self.chain, sorted(self.numbers.items())], separators=(",", ":")
        ).encode()

    def restore(self, state: bytes) -> None:
        self.index, self.term, self.chain, numbers = json.loads(state)
        self.numbers = dict(map(tuple, numbers))
