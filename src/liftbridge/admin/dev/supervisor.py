"""Supervises the local cluster of `liftbridge dev --nodes N`.

The supervisor starts a NATS server unless one is already running. Each Liftbridge server is a child process,
which the user can kill to try out failures. A server that exits is restarted after a delay. All servers start
at the same time, because an existing cluster needs a majority to come up.

Invariants: the servers are stopped one at a time while NATS still runs, so that each can transfer its
leaderships. No server outlives the supervisor, however it exits, because each one stops when its standard
input closes.
"""

from __future__ import annotations

import json
import logging
import math
import os
import signal
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO

import trio

from liftbridge.admin.dev.settings import DevServerSettings, directory, overrides
from liftbridge.admin.errors import CommandError, ExitStatus
from liftbridge.broker.config import SECRET_VARIABLES, load
from liftbridge.broker.obs import logs
from liftbridge.net.nats.embedded import EmbeddedNats
from liftbridge.util.durable_files import make_directory
from liftbridge.util.launcher import COMMAND, ServerProcess
from liftbridge.util.nurseries import background

RESTART_DELAY = 10.0
"""Seconds until a server that has exited is restarted. This leaves time for its partitions to fail over."""


@dataclass
class SupervisedServer:
    """A server of the cluster.

    `up` is set once the server has become ready, or once it is clear that it never will. In the second case,
    `port` stays 0.
    """

    name: str
    process: ServerProcess
    port: int = 0
    up: trio.Event = field(default_factory=trio.Event)


async def supervise(
    options: DevServerSettings,
    log: Callable[[str], None],
    started: Callable[[Sequence[SupervisedServer], str], None],
) -> None:
    """Run the servers until SIGINT or SIGTERM. A second signal kills them.

    `log` receives their log lines. `started` is called with the ready servers and the NATS URL.
    """

    async def announce(nats: str) -> None:
        for member in members:
            await member.up.wait()
        started([member for member in members if member.port], nats)

    await trio.to_thread.run_sync(make_directory, Path(options.data_dir))
    url: str | None = options.running_nats
    nats = load(None, overrides(options), os.environ).nats
    embedded = EmbeddedNats(
        config_file=nats.embedded_config,
        host=None if nats.embedded_config else "127.0.0.1",
        port=None if nats.embedded_config else options.nats_port,
        user=nats.user or "",
        password=nats.password or "",
        token=nats.token or "",
        log_to=logging.getLogger(logs.NATS_SERVER),
        runtime_dir=Path(options.data_dir) / "nats",
        program=nats.embedded_program,
        withheld=SECRET_VARIABLES,
    )
    with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM) as signals:
        async with background() as serving, trio.open_nursery() as reading:
            url = url or await serving.start(embedded.run)
            members = [_prepare_server(options, number, url) for number in range(1, options.nodes + 1)]
            try:
                async with background() as running:
                    for member in members:
                        running.start_soon(_keep_running, member, reading, log)
                    running.start_soon(announce, url)
                    await anext(signals)
            finally:
                with trio.CancelScope(shield=True):
                    async with background() as impatient:
                        impatient.start_soon(_kill_at_signal, signals, members)
                        await _stop(members)


def _prepare_server(options: DevServerSettings, number: int, nats: str) -> SupervisedServer:
    place = directory(options.data_dir, number)
    make_directory(place)
    file = place / "dev.json"  # valid JSON is also valid YAML
    config = {**overrides(options, number), "nats.embedded": False, "nats.servers": [nats]}
    del config["clustering.secret"]  # passed in the environment, to keep it off the disk
    config.pop("nats.embedded.config", None)
    config.pop("nats.embedded.program", None)
    file.write_text(json.dumps(config))
    environment = {**os.environ, "LIFTBRIDGE_CLUSTERING_SECRET": options.secret}
    # In a process group of its own, it gets no Ctrl-C, so the supervisor can stop the servers in order.
    process = ServerProcess([*COMMAND, "dev", "--member", str(file)], environment, log=None, lifeline=True)
    return SupervisedServer(f"server{number}", process)


async def _keep_running(member: SupervisedServer, reading: trio.Nursery, log: Callable[[str], None]) -> None:
    """Run a server and restart it whenever it exits, unless it was removed from the cluster.

    Raises CommandError if the first start fails.
    """
    process = member.process
    while True:
        process.start()
        reading.start_soon(_forward_log, member.name, process.stderr, log)
        ready = await process.wait_ready_async(math.inf)
        if ready is None:
            if process.poll() == ExitStatus.NOT_ACCEPTED:
                log(f"{member.name} is no longer a member of the cluster and is not restarted")
                member.up.set()
                return
            if member.up.is_set():
                log(f"{member.name} failed to restart and stays down")
                return
            raise CommandError(f"{member.name} failed to start; its log above shows why")
        member.port = ready.port
        member.up.set()
        await _in_own_thread(process.wait)
        process.kill()  # releases its pipes
        log(f"{member.name} has exited and will be restarted in {RESTART_DELAY:.0f} s")
        await trio.sleep(RESTART_DELAY)


async def _forward_log(name: str, pipe: IO[bytes], log: Callable[[str], None]) -> None:
    """Pass each line that a server logs to `log`, prefixed with the server's name."""
    pending = b""
    with pipe:
        stream = trio.lowlevel.FdStream(os.dup(pipe.fileno()))
    async with stream:
        async for chunk in stream:
            *lines, pending = (pending + chunk).split(b"\n")
            for line in lines:
                log(f"{name}  {line.decode(errors='backslashreplace')}")


async def _stop(members: Sequence[SupervisedServer]) -> None:
    """Stop the servers one at a time in reverse order, so that each can transfer its leaderships."""
    for member in reversed(members):
        await _in_own_thread(member.process.stop)


async def _kill_at_signal(signals: AsyncIterator[int], members: Sequence[SupervisedServer]) -> None:
    async for _ in signals:
        for member in members:
            member.process.kill()


async def _in_own_thread(wait: Callable[[], None]) -> None:
    """Wait for a process, without occupying one of Trio's limited number of threads."""
    await trio.to_thread.run_sync(wait, abandon_on_cancel=True, limiter=trio.CapacityLimiter(1))
