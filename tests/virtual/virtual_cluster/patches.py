"""Replaces the outside world of the product: clocks, randomness, threads, the network and the disk.

Invariants:
- Only the standard library and Trio are patched. No name of the product is, so all of it runs as shipped.
- `install` runs before the product is imported, because the product binds clocks as default arguments. It
  cannot be undone, so it runs only in a process of its own.
- A real network connection fails the run.
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import logging
import os
import random
import shutil
import socket
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import anyio
import trio

from virtual_cluster import event_loop, threads
from virtual_cluster.sockets import HOST, VirtualSocket
from virtual_cluster.world import CURRENT, Machine, WorldLogHandler, world

UPTIME = 1000.0  # the monotonic clock at virtual time 0
PROCESS_ID = 5_000_000  # above the limit of Linux, so a signal for it reaches no process
BOOT_ID = Path("/proc/sys/kernel/random/boot_id")


def install() -> None:
    assert "liftbridge" not in sys.modules, "the product has already bound the real clocks"
    os.environ["LIFTBRIDGE_NO_POLLER"] = "1"
    event_loop.install()
    _replace_clocks()
    os.urandom = random._urandom = lambda count: world.entropy.randbytes(count)  # also for uuid and secrets
    os.getpid, socket.gethostname = lambda: PROCESS_ID, lambda: "virtual"  # they are in the names of workers
    _replace_threads()
    _replace_network()
    _replace_disk()
    logging.getLogger().addHandler(WorldLogHandler())
    for name in ("liftbridge", "chaos.stub_producers"):
        logging.getLogger(name).setLevel(logging.INFO)


def seed(number: int) -> None:
    world.seed(number)
    random.seed(number)


def _machine() -> Machine | None:
    process = CURRENT.get()
    return process and process.machine


def _time_ns() -> int:
    return (_machine() or world).time_ns()


_time_ns_for_c = ctypes.CFUNCTYPE(ctypes.c_int64)(_time_ns)


def _replace_clocks() -> None:
    time.monotonic = time.perf_counter = lambda: UPTIME + world.now()
    time.monotonic_ns = time.perf_counter_ns = lambda: round((UPTIME + world.now()) * 1e9)
    time.clock_gettime_ns = lambda _: time.monotonic_ns()
    time.time_ns = _time_ns
    time.time = lambda: _time_ns() / 1e9
    time.thread_time = lambda: 0.0  # the CPU time of applying operations influences when snapshots are taken
    ctypes.CDLL(None).set_wall_clock(_time_ns_for_c)


def _replace_threads() -> None:
    def in_product(stepped: type, real: Any) -> Any:
        return lambda: (
            stepped if sys._getframe(1).f_globals["__name__"].startswith("liftbridge.") else real
        )()

    threading.Lock = in_product(threads.SteppedLock, threading.Lock)
    threading.Event = in_product(threads.SteppedEvent, threading.Event)
    threading.Thread.start = threads.start_thread
    threading.Thread.join = lambda thread, timeout=None: None
    trio.to_thread.run_sync = trio._path.run_sync = threads.run_sync
    trio.lowlevel.start_thread_soon = threads.start_thread_soon
    trio.from_thread.run = threads.run_in_event_loop
    anyio.run = lambda function, *args, **_: threads.run_in_event_loop(function, *args)
    real_run = trio.run
    trio.run = lambda *args, **more: (anyio.run if threads.is_in_thread() else real_run)(*args, **more)


def _replace_network() -> None:
    resolve = socket.getaddrinfo

    def resolve_numbers(host: Any, port: Any, *hints: int, **named_hints: int) -> Any:
        hints = dict(zip(("family", "type", "proto", "flags"), hints, strict=False)) | named_hints
        hints["flags"] = hints.get("flags", 0) | socket.AI_NUMERICHOST
        host = HOST if host in ("localhost", b"localhost") else host
        return resolve(host, port, **hints)

    def refuse(sock: socket.socket, address: Any) -> None:
        raise AssertionError(f"a real socket for {address} would bypass the virtual network")

    socket.socket.connect = socket.socket.connect_ex = socket.socket.bind = refuse
    socket.socket, socket.getaddrinfo = VirtualSocket, resolve_numbers


def _replace_disk() -> None:
    real_flock, real_read_text = fcntl.flock, Path.read_text
    real_ftruncate, real_statvfs, real_rmtree = os.ftruncate, os.statvfs, shutil.rmtree

    def sync(descriptor: int) -> None:
        if machine := _machine():
            machine.disk.sync(descriptor)

    def ftruncate(descriptor: int, length: int) -> None:
        if machine := _machine():
            machine.disk.note_truncation(descriptor, length)
        real_ftruncate(descriptor, length)

    def rmtree(path: Path, *args: Any, **more: Any) -> None:
        if machine := _machine():
            world.log(f"delete {path}", machine.name)
        real_rmtree(path, *args, **more)

    def flock(descriptor: int, operation: int) -> None:
        def release() -> None:
            with suppress(OSError):  # it was closed
                if os.path.sameopenfile(descriptor, reference):
                    real_flock(descriptor, fcntl.LOCK_UN)

        real_flock(descriptor, operation)
        if _machine():
            reference = os.open(f"/proc/self/fd/{descriptor}", os.O_PATH)
            CURRENT.get().at_exit.append(release)

    def read_text(path: Path, *args: Any, **more: Any) -> str:
        if path == BOOT_ID and (machine := _machine()):
            return f"{machine.name}-{machine.boots}"
        return real_read_text(path, *args, **more)

    def no_sendfile(*_: object) -> None:
        raise OSError(errno.EINVAL, "the simulated disk cannot record this call")  # shutil then copies itself

    def link_by_copying(source: Path, target: Path) -> None:
        """The simulated disk has no hard links. The product only links a file that it then replaces."""
        content = Path(source).read_bytes()
        with open(target, "xb") as file:
            file.write(content)

    os.link = link_by_copying
    os.fsync = os.fdatasync = sync
    os.statvfs = lambda path: machine.disk.usage() if (machine := _machine()) else real_statvfs(path)
    os.sendfile = os.copy_file_range = no_sendfile
    fcntl.flock, os.ftruncate, Path.read_text, shutil.rmtree = flock, ftruncate, read_text, rmtree
