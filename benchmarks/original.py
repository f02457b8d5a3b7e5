"""The original server, in Go, as what is measured: a program that is named on the command line.

It has the NATS server that Liftbridge embeds beside it, with the same settings, as a process of its own; its
other settings are its defaults. It listens on the loopback and sends no telemetry. It has no sync policy: the
page cache is as far as a message gets before its ack.
"""

from __future__ import annotations

import json
import logging
import os
import re
import subprocess
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import trio

from liftbridge.bench.errors import BenchError
from liftbridge.bench.server import START_SECONDS, ServerLog, ServerUnderTest, address
from liftbridge.nats.embedded import EmbeddedNats
from liftbridge.util.processes import OWN_GROUP

_LISTENS = re.compile(r"Starting Liftbridge server on (\S+:\d+)\.\.\.")
_LEADS = "Server became metadata leader"  # from here on it creates streams


@asynccontextmanager
async def original_server(program: Path, sync: str, parent: Path) -> AsyncIterator[ServerUnderTest]:
    """Run the original for a block; nothing of it is left afterwards.

    Args:
        program: the server.
        sync: the sync policy of what it is compared with.
        parent: an existing directory; the data directory is made in it, and so on its disk.

    Raises:
        BenchError: it does not start; the text has its last log lines.
    """
    with tempfile.TemporaryDirectory(prefix="liftbridge-bench-", dir=parent) as name:
        directory = Path(name).resolve()
        log = logging.getLogger("liftbridge.bench.original")
        log.setLevel(logging.CRITICAL + 1)  # what NATS says when it does not start is in the error
        nats = EmbeddedNats(host="127.0.0.1", port=0, log_to=log, runtime_dir=directory / "nats")
        async with trio.open_nursery() as nursery:
            url = await nursery.start(nats.run)
            process = await trio.lowlevel.open_process(
                [str(program.resolve()), "--config", str(_configuration(directory, url))],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                # Its variables would change what is measured without a word.
                env={key: value for key, value in os.environ.items() if not key.startswith("LIFTBRIDGE_")},
                **OWN_GROUP,
            )
            try:
                log = _Log(process)
                nursery.start_soon(log.read)
                with trio.move_on_after(START_SECONDS):
                    await log.serving.wait()
                if log.grpc is None or not log.serving.is_set():
                    raise BenchError(f"the original server did not start{log.tail()}")
                yield ServerUnderTest(log.grpc, address(url, 4222), sync, process.pid, nats.pid, directory)
                log.ending = True
            finally:
                process.kill()  # its data goes with it
                with trio.CancelScope(shield=True):
                    await process.wait()
            nursery.cancel_scope.cancel()


def _configuration(directory: Path, nats_url: str) -> Path:
    settings = {
        "listen": "127.0.0.1:0",
        "data.dir": str(directory / "data"),
        "nats.servers": [nats_url],
        "clustering.raft.bootstrap.seed": True,
        "telemetry.enabled": False,
    }
    path = directory / "original.yaml"
    path.write_text("".join(f"{key}: {json.dumps(value)}\n" for key, value in settings.items()))
    return path


class _Log(ServerLog):
    """What the original prints. It has no other way to report that it serves clients."""

    def __init__(self, process: trio.Process) -> None:
        super().__init__(process)
        self.serving = trio.Event()
        self.grpc: tuple[str, int] | None = None

    def why_ended(self, status: int) -> str:
        """Return what the error says when the server has ended without being asked to."""
        return f"the original server {'ended' if self.serving.is_set() else 'did not start'}"

    def look_at(self, line: str) -> None:
        """Find out where it listens, and wait until it can create streams."""
        if found := _LISTENS.search(line):
            self.grpc = address(found[1], 9292)
        if _LEADS in line and self.grpc is not None:
            self.serving.set()
