"""`liftbridge dev --nodes N`: runs a cluster of several servers on this machine, to try out failures.

This process is none of the servers. It runs their NATS server unless one runs already, and each server as a
process of its own, which can be killed. A server that has ended is restarted after a while. All start at the
same time, because an existing cluster needs a majority to come up.

Invariants: the servers stop one after the other while NATS runs, so each transfers its leaderships to the
others. None outlives this process, however it ends, because it holds the other end of their standard input.
"""

from __future__ import annotations

import argparse
import json
import logging
import math
import os
import signal
import subprocess
import sys
import threading
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import trio

from liftbridge.broker.config import SECRET_VARIABLES, load
from liftbridge.broker.obs import logs
from liftbridge.broker.parts import ServerStartError, background
from liftbridge.cli.common.exits import Exit
from liftbridge.cli.servers.dev_servers import (
    console_line,
    directory,
    overrides,
    program,
    start_console,
    whose_nats,
)
from liftbridge.cli.servers.server import run_server, status_of
from liftbridge.nats.embedded import EmbeddedNats
from liftbridge.util.durable_files import make_directory
from liftbridge.util.launcher import COMMAND, Readiness
from liftbridge.util.processes import OWN_GROUP

AGAIN_SECONDS = 10.0
"""Until a server that has ended is started again: longer than it takes others to lead what it led."""


@dataclass
class _Member:
    """One of the servers; `process` is its latest run, `up` is set when it has served clients once, or never
    will: then `port` is 0."""

    name: str
    file: Path
    process: trio.Process | None = None
    readiness: Readiness | None = None
    port: int = 0
    up: trio.Event = field(default_factory=trio.Event)

    def close(self) -> None:
        """Release what belongs to the latest run, which has exited."""
        if self.readiness is not None:
            self.readiness.close()


def run_cluster(options: argparse.Namespace) -> int:
    """Run the servers until a signal ends them; returns the exit status."""
    logs.setup(options.level)
    return status_of(lambda: trio.run(_run, options))


async def _run(options: argparse.Namespace) -> None:
    print(f"Starting {options.nodes} servers ...", flush=True)
    await trio.to_thread.run_sync(make_directory, Path(options.data_dir))
    url: str | None = options.running_nats
    login = load(None, overrides(options), os.environ).nats
    embedded = EmbeddedNats(
        host="127.0.0.1",
        port=options.nats_port,
        user=login.user or "",
        password=login.password or "",
        token=login.token or "",
        log_to=logging.getLogger(logs.NATS_SERVER),
        runtime_dir=Path(options.data_dir) / "nats",
        withheld=SECRET_VARIABLES,
    )
    environment = {**os.environ, "LIFTBRIDGE_CLUSTERING_SECRET": options.secret}
    with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM) as signals:
        async with background() as serving, trio.open_nursery() as reading:
            url = url or await serving.start(embedded.run)
            members = [_member(options, number, url) for number in range(1, options.nodes + 1)]
            try:
                async with background() as running:
                    for member in members:
                        running.start_soon(_keep, member, environment, reading)
                    running.start_soon(_welcome, members, options, url)
                    await anext(signals)
            finally:
                with trio.CancelScope(shield=True):
                    async with background() as impatient:
                        impatient.start_soon(_kill_at_signal, signals, members)
                        await _stop(members)
                    for member in members:
                        member.close()


def _member(options: argparse.Namespace, number: int, nats: str) -> _Member:
    place = directory(options, number)
    make_directory(place)
    file = place / "dev.json"  # JSON is YAML
    config = {**overrides(options, number), "nats.embedded": False, "nats.servers": [nats]}
    del config["clustering.secret"]  # not for a file
    file.write_text(json.dumps(config))
    return _Member(f"server{number}", file)


async def _keep(member: _Member, environment: dict[str, str], reading: trio.Nursery) -> None:
    """Run a server, again and again, unless it was removed from the cluster.

    Raises ServerStartError when it does not come up the first time.
    """
    while True:
        member.close()
        readiness = member.readiness = Readiness()
        process = member.process = await trio.lowlevel.open_process(
            [*COMMAND, "dev", "--member", str(member.file)],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            env=environment | readiness.environment,
            **OWN_GROUP,  # Ctrl-C is for this process, which then ends the others
        )
        assert process.stderr is not None
        reading.start_soon(_pass_on, member.name, process.stderr)
        ready = await readiness.wait_async(process.poll, math.inf)
        if ready is None:
            if await process.wait() == Exit.NOT_TAKEN:
                _say(f"{member.name} belongs to the cluster no more and is left alone")
                member.up.set()
                return
            if member.up.is_set():
                _say(f"{member.name} does not come up any more and is left alone")
                return
            raise ServerStartError(f"{member.name} has not come up; it tells above why")
        member.port = ready.port
        member.up.set()
        await process.wait()
        _say(f"{member.name} has ended and is started again in {AGAIN_SECONDS:.0f} s")
        await trio.sleep(AGAIN_SECONDS)


async def _pass_on(name: str, stream: trio.abc.ReceiveStream) -> None:
    """Print what a server logs, with its name in front."""
    pending = b""
    async for chunk in stream:
        *lines, pending = (pending + chunk).split(b"\n")
        for line in lines:
            _say(f"{name}  {line.decode(errors='backslashreplace')}")


def _say(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


async def _stop(members: Sequence[_Member]) -> None:
    """Stop one after the other, the last one first, so that each has somebody to hand over to."""
    for member in reversed(members):
        if member.process is not None and member.process.poll() is None:
            member.process.terminate()
            await member.process.wait()


async def _kill_at_signal(signals: AsyncIterator[int], members: Sequence[_Member]) -> None:
    async for _ in signals:
        for member in members:
            if member.process is not None:
                member.process.kill()


def run_member(file: str) -> int:
    """Run one of the servers, for as long as the process that started it holds the other end of standard
    input."""

    def end_with_it() -> None:
        sys.stdin.read()
        os.kill(os.getpid(), signal.SIGTERM)

    threading.Thread(target=end_with_it, daemon=True).start()
    return run_server(lambda: load(file, {}, os.environ))


async def _welcome(members: Sequence[_Member], options: argparse.Namespace, nats: str) -> None:
    """Tell when all servers are there, and what to try."""
    for member in members:
        await member.up.wait()
    members = [member for member in members if member.port]
    start_console(options, [f"127.0.0.1:{member.port}" for member in members])
    liftbridge = program()
    server = "" if members[0].port == 9292 else f" --server 127.0.0.1:{members[0].port}"
    pids = [member.process.pid for member in members if member.process is not None]
    served = "\n".join(
        f"    {member.name}  127.0.0.1:{member.port}  process {pid}"
        for member, pid in zip(members, pids, strict=True)
    )
    print(
        f"""
liftbridge is up, {len(members)} servers of one cluster
{console_line(options)}{served}
    NATS     {nats}{whose_nats(options)}
    data     {options.data_dir}

Try, in another terminal:
    {liftbridge} stream create greetings --subject hello.world --replication-factor {len(members)}{server}
    {liftbridge} publish hello.world 'Good morning'{server}
    {liftbridge} subscribe greetings{server}
    {liftbridge} cluster status{server}

Kill one, with `kill -9 {pids[-1]}`: others lead what it led, and it comes back after {AGAIN_SECONDS:.0f} s.
Ctrl-C stops all of them; what they have recorded stays.
""",
        flush=True,
    )
