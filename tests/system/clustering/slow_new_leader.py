"""`liftbridge`, but leaders hear late what their predecessors have left: the prefix of a server's command."""

from __future__ import annotations

import sys

import trio

from liftbridge.broker.replication.held_messages import LeaderHandoverBuffer
from liftbridge.cli.main import main

SECONDS = 0.5
take = LeaderHandoverBuffer.take


async def take_slowly(self, predecessor, key):
    """The same, later."""
    await trio.sleep(SECONDS)
    return await take(self, predecessor, key)


if __name__ == "__main__":
    LeaderHandoverBuffer.take = take_slowly
    sys.argv = ["liftbridge", *sys.argv[sys.argv.index("liftbridge.cli.main") + 1 :]]
    sys.exit(main())
