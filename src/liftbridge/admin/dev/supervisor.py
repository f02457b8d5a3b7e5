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
import subprocess
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import trio

from liftbridge.admin.dev.settings import DevServerSettings, directory, overrides
from liftbridge.admin.errors import ExitStatus
from liftbridge.broker.config import SECRET_VARIABLES, load
from liftbridge.broker.obs import logs
from liftbridge.broker.services import ServerStartError, background
from liftbridge.net.nats.embedded import EmbeddedNats
from liftbridge.util.durable_files import make_directory
from liftbridge.util.launcher import COMMAND, ServerReadinessListener
from liftbridge.util.processes import OWN_GROUP

RESTART_DELAY = 10.0
"""Seconds until a server that has exited is restarted. This leaves time for its partitions to fail over."""


@dataclass
class ServerProcess:
    """A supervised server. `process` is the child process that was most recently started for it.

    `up` is set once the server has become ready, or once it is clear that it never will. In the second case,
    `port` stays 0.
    """

    name: str
    file: Path
    process: trio.Process | None = None
    readiness: ServerReadinessListener | None = None
    port: int = 0
    up: trio.Event = field(default_factory=trio.Event)

    def close(self) -> None:
        """Close the readiness channel of the last child process, which has exited."""
        if self.readiness is not None:
            self.readiness.close()


async def supervise(
    options: DevServerSettings,
    log: Callable[[str], None],
    started: Callable[[Sequence[ServerProcess], str], None],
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
    environment = {**os.environ, "LIFTBRIDGE_CLUSTERING_SECRET": options.secret}
    with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM) as signals:
        async with background() as serving, trio.open_nursery() as reading:
            url = url or await serving.start(embedded.run)
            members = [_prepare_server(options, number, url) for number in range(1, options.nodes + 1)]
            try:
                async with background() as running:
                    for member in members:
                        running.start_soon(_keep_running, member, environment, reading, log)
                    running.start_soon(announce, url)
                    await anext(signals)
            finally:
                with trio.CancelScope(shield=True):
                    async with background() as impatient:
                        impatient.start_soon(_kill_at_signal, signals, members)
                        await _stop(members)
                    for member in members:
                        member.close()


def _prepare_server(options: DevServerSettings, number: int, nats: str) -> ServerProcess:
    place = directory(options.data_dir, number)
    make_directory(place)
    file = place / "dev.json"  # valid JSON is also valid YAML
    config = {**overrides(options, number), "nats.embedded": False, "nats.servers": [nats]}
    del config["clustering.secret"]  # passed in the environment, to keep it off the disk
    config.pop("nats.embedded.config", None)
    config.pop("nats.embedded.program", None)
    file.write_text(json.dumps(config))
    return ServerProcess(f"server{number}", file)


async def _keep_running(
    member: ServerProcess, environment: dict[str, str], reading: trio.Nursery, log: Callable[[str], None]
) -> None:
    """Run a server and restart it whenever it exits, unless it was removed from the cluster.

    Raises ServerStartError if the first start fails.
    """
    while True:
        member.close()
        readiness = member.readiness = ServerReadinessListener()
        process = member.process = await trio.lowlevel.open_process(
            [*COMMAND, "dev", "--member", str(member.file)],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            env=environment | readiness.environment,
            **OWN_GROUP,  # Ctrl-C reaches only the supervisor, which stops the servers in order
        )
        assert process.stderr is not None
        reading.start_soon(_forward_log, member.name, process.stderr, log)
        ready = await readiness.wait_async(process.poll, math.inf)
        if ready is None:
            if await process.wait() == ExitStatus.NOT_ACCEPTED:
                log(f"{member.name} is no longer a member of the cluster and is not restarted")
                member.up.set()
                return
            if member.up.is_set():
                log(f"{member.name} failed to restart and stays down")
                return
            raise ServerStartError(f"{member.name} failed to start; its log above shows why")
        member.port = ready.port
        member.up.set()
        await process.wait()
        log(f"{member.name} has exited and will be restarted in {RESTART_DELAY:.0f} s")
        await trio.sleep(RESTART_DELAY)


async def _forward_log(name: str, stream: trio.abc.ReceiveStream, log: Callable[[str], None]) -> None:
    """Pass each line that a server logs to `log`, prefixed with the server's name."""
    pending = b""
    async for chunk in stream:
        *lines, pending = (pending + chunk).split(b"\n")
        for line in lines:
            log(f"{name}  {line.decode(errors='backslashreplace')}")


async def _stop(members: Sequence[ServerProcess]) -> None:
    """Stop the servers one at a time in reverse order, so that each can transfer its leaderships."""
    for member in reversed(members):
        if member.process is not None and member.process.poll() is None:
            member.process.terminate()
            await member.process.wait()


async def _kill_at_signal(signals: AsyncIterator[int], members: Sequence[ServerProcess]) -> None:
    async for _ in signals:
        for member in members:
            if member.process is not None:
                member.process.kill()
