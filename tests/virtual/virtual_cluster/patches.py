"""Replaces the outside world of the product: clocks, randomness, threads, the network and the disk.

Invariants:
- All patches are in this module. None changes a timeout or a protocol.
- `install` runs before the product is imported, because the product binds clocks as default arguments. It
  cannot be undone, so it runs only in a process of its own.
- A real thread or a real network connection fails the run.
"""

from __future__ import annotations

import contextvars
import logging
import os
import random
import socket
import sys
import threading
import time
from collections import deque
from typing import Any

import trio

from virtual_cluster import threads
from virtual_cluster.nats import nats_handshake
from virtual_cluster.network import AddressedSocket, Listener, as_stream
from virtual_cluster.world import CURRENT, WorldLogHandler, world

EPOCH_NS = 1_800_000_000 * 10**9  # the wall clock at virtual time 0
UPTIME = 1000.0  # the monotonic clock at virtual time 0
# These threads of the client stand in for a blocked event loop, which virtual time does not have.
WATCHDOG_THREADS = ("heartbeats of ", "leases of ")
HALF_EMPTY_DISK = os.statvfs_result(
    (4096, 4096, 1 << 26, 1 << 25, 1 << 25, 1 << 24, 1 << 23, 1 << 23, 0, 255)
)


def install() -> None:
    assert "liftbridge" not in sys.modules, "the product has already bound the real clocks"
    os.environ["LIFTBRIDGE_NO_POLLER"] = "1"
    _replace_clocks()
    _replace_randomness()
    _replace_threads()
    _keep_tasks_in_their_process()
    _replace_network()
    _replace_disk()
    _merge_logs()


def seed(number: int) -> None:
    world.seed(number)
    random.seed(number)
    trio._core._run._r.seed(number)


def enable_pauses() -> None:
    """Let the running event loop hold back the tasks of paused processes."""
    runner = trio._core._run.GLOBAL_RUN_CONTEXT.runner
    runner.runq = world.run_queue = _PausingRunQueue(runner.runq)


class _PausingRunQueue(deque):
    def append(self, task: trio.lowlevel.Task) -> None:
        process = task.context.get(CURRENT)
        if process is not None and process.paused:
            process.held.append(task)
        else:
            super().append(task)


def _replace_clocks() -> None:
    time.monotonic = time.perf_counter = lambda: UPTIME + world.now()
    time.monotonic_ns = time.perf_counter_ns = lambda: round((UPTIME + world.now()) * 1e9)
    time.clock_gettime_ns = lambda _: time.monotonic_ns()
    time.time_ns = lambda: EPOCH_NS + round(world.now() * 1e9)
    time.time = lambda: time.time_ns() / 1e9
    time.thread_time = lambda: 0.0  # the CPU time of applying operations influences when snapshots are taken


def _replace_randomness() -> None:
    os.urandom = random._urandom = lambda count: world.entropy.randbytes(count)  # also for uuid and secrets
    trio._core._run._ALLOW_DETERMINISTIC_SCHEDULING = True


def _replace_threads() -> None:
    real_lock = threading.Lock

    def make_lock() -> Any:
        in_product = sys._getframe(1).f_globals["__name__"].startswith("liftbridge.")
        return threads.SteppedLock() if in_product else real_lock()

    def start(thread: threading.Thread) -> None:
        assert thread.name.startswith(WATCHDOG_THREADS), f"the real thread {thread.name!r} would race"

    threading.Lock = make_lock
    threading.Thread.start = start
    threading.Thread.join = lambda thread, timeout=None: None
    trio.to_thread.run_sync = trio._path.run_sync = threads.run_sync
    trio.lowlevel.start_thread_soon = threads.start_thread_soon


def _replace_disk() -> None:
    def sync(descriptor: int) -> None:
        if (disk := CURRENT.get().disk) is not None:
            disk.sync(descriptor)

    os.fsync = os.fdatasync = sync
    os.statvfs = lambda path: HALF_EMPTY_DISK

    from liftbridge.broker.datadir import boot_marker

    _replace(boot_marker, "boot_id", lambda: f"boot-{CURRENT.get().disk.boots}")


def _keep_tasks_in_their_process() -> None:
    """Let system tasks and callbacks belong to the process that has started them."""
    spawn, call_soon = trio.lowlevel.spawn_system_task, trio.lowlevel.TrioToken.run_sync_soon

    def spawn_in_process(*args: Any, context: Any = None, **more: Any) -> trio.lowlevel.Task:
        return spawn(*args, context=context or contextvars.copy_context(), **more)

    def call_soon_in_process(token: Any, *args: Any, **more: Any) -> None:
        call_soon(token, contextvars.copy_context().run, *args, **more)

    trio.lowlevel.spawn_system_task = spawn_in_process
    trio.lowlevel.TrioToken.run_sync_soon = call_soon_in_process


def _replace_network() -> None:
    async def connect_first(addresses: list[str], port: int) -> tuple[str, AddressedSocket]:
        return addresses[0], await world.network.connect(port)

    async def open_tcp_stream(host: str, port: int) -> trio.SocketStream:
        return as_stream(await world.network.connect(port))

    async def open_tcp_listeners(port: int, **_: Any) -> list[Listener]:
        return [world.network.listen(port)]

    def refuse(sock: socket.socket, address: Any) -> None:
        raise AssertionError(f"a real socket for {address} would bypass the virtual network")

    trio.open_tcp_stream, trio.open_tcp_listeners = open_tcp_stream, open_tcp_listeners
    socket.socket.connect = socket.socket.connect_ex = socket.socket.bind = refuse

    from liftbridge.client._connections import transport as client_transport

    _replace(client_transport, "connect_first", connect_first)  # before other modules import the function

    from liftbridge.net.nats import asyncio_bridge, transport

    _replace(transport, "_open_one", nats_handshake)
    # Only the handshake uses the bridge, and opening this kind does nothing.
    _replace(asyncio_bridge, "BRIDGE", asyncio_bridge.ThreadedAsyncioBridge())


def _merge_logs() -> None:
    logging.getLogger().addHandler(WorldLogHandler())
    logging.getLogger("liftbridge").setLevel(logging.INFO)


def _replace(module: Any, name: str, value: Any) -> None:
    assert hasattr(module, name), f"{module.__name__} no longer has {name}; adapt {__file__}"
    setattr(module, name, value)
