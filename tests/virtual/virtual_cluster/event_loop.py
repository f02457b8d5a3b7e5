"""Lets one Trio event loop stand for those of many processes, in virtual time.

This is the only module that uses private parts of Trio.

Invariants:
- Time passes only while no task can run, and it never waits for real time.
- The seed decides the order of the tasks that can run at the same time.
- No task of a paused or dead process runs.
"""

from __future__ import annotations

import contextvars
import random
from collections import deque
from typing import Any

import trio
from trio._core import _io_epoll, _run

from virtual_cluster.world import CURRENT, world

_NO_DEFAULT = object()


def install() -> None:
    _run._ALLOW_DETERMINISTIC_SCHEDULING = True
    _run._r = _Scheduler()
    _skip_idle_time()
    _keep_tasks_in_their_process()
    trio.lowlevel.RunVar = _ProcessVariable


def start(seed: int) -> None:
    """Take over the running event loop."""
    _run._r.seed(seed)
    runner = _run.GLOBAL_RUN_CONTEXT.runner
    runner.runq = world.run_queue = _PausingRunQueue(runner.runq)


class _Scheduler(random.Random):
    batch: list[trio.lowlevel.Task]  # the tasks that are still to run in this iteration of the event loop

    def shuffle(self, batch: list[trio.lowlevel.Task]) -> None:
        self.batch = batch
        if len(batch) > 1:
            super().shuffle(batch)


class _PausingRunQueue(deque):
    def append(self, task: trio.lowlevel.Task) -> None:
        process = task.context.get(CURRENT)
        if process is not None and process.paused:
            process.held.append(task)
        else:
            deque.append(self, task)

    def hold_paused(self) -> None:
        """Hold back the tasks that were ready to run when their process was paused."""
        ready = [*_run._r.batch, *self]
        _run._r.batch.clear()
        self.clear()
        for task in ready:
            self.append(task)


def _skip_idle_time() -> None:
    poll = _io_epoll.EpollIOManager.get_events

    def get_events(manager: Any, timeout: float) -> Any:
        while not (events := poll(manager, 0)) and timeout > 0 and not world.run_queue:
            world.network.take_sent()
            deadline = _run.GLOBAL_RUN_CONTEXT.runner.deadlines.next_deadline()
            world.advance(deadline)
            timeout = deadline - world.now()
        return events

    _io_epoll.EpollIOManager.get_events = get_events


def _keep_tasks_in_their_process() -> None:
    """Let system tasks and callbacks belong to the process that has started them."""
    spawn, call_soon = trio.lowlevel.spawn_system_task, trio.lowlevel.TrioToken.run_sync_soon

    def spawn_in_process(*args: Any, context: Any = None, **more: Any) -> trio.lowlevel.Task:
        return spawn(*args, context=context or contextvars.copy_context(), **more)

    def call_if_alive(function: Any, *args: Any) -> None:
        if (process := CURRENT.get()) is None or process.alive:
            function(*args)

    def call_soon_in_process(token: Any, *args: Any, **more: Any) -> None:
        call_soon(token, contextvars.copy_context().run, call_if_alive, *args, **more)

    trio.lowlevel.spawn_system_task = spawn_in_process
    trio.lowlevel.TrioToken.run_sync_soon = call_soon_in_process


class _ProcessVariable:
    """Replaces `RunVar`, which has one value for each event loop."""

    def __init__(self, name: str, default: Any = _NO_DEFAULT) -> None:
        self._default = default

    def __class_getitem__(cls, item: Any) -> type:
        return cls

    def get(self, default: Any = _NO_DEFAULT) -> Any:
        value = CURRENT.get().run_variables.get(self, self._default if default is _NO_DEFAULT else default)
        if value is _NO_DEFAULT:
            raise LookupError(self)
        return value

    def set(self, value: Any) -> None:
        CURRENT.get().run_variables[self] = value
