"""`liftbridge`, but leaders report their offsets late: the prefix of a server's command.

They wait for the file that LATE_OFFSETS names. Meanwhile there is a file of that name with the end `.asked`.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path

import trio

from liftbridge.broker.api.partition_offsets import PartitionOffsetLookup
from liftbridge.cli.main import main

bounds_of = PartitionOffsetLookup.bounds_of


async def bounds_later(self, places):
    """The same, later."""
    found, go = await bounds_of(self, places), Path(os.environ["LATE_OFFSETS"])
    go.with_suffix(".asked").touch()
    while not go.exists():
        await trio.sleep(0.01)
    return found


if __name__ == "__main__":
    PartitionOffsetLookup.bounds_of = bounds_later
    sys.argv = ["liftbridge", *sys.argv[sys.argv.index("liftbridge.cli.main") + 1 :]]
    sys.exit(main())
