"""The process on the simulated disk: warmed up once, it does tasks in a fork of itself, or directly.

`machine.py` starts it with the shim preloaded. Tasks come as lines of JSON on standard input; for each
two lines go back: the id of its process, and how it ended. A task is a function here; what it returns
goes back with the second line, an exception in it as text.
"""

from __future__ import annotations

import ctypes
import gc
import json
import os
import sys
import tempfile
import time
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any

import compaction_helpers  # noqa: F401 - for `run_code`, which would import it in every fork
import repair_helpers  # noqa: F401
import trio
from log_helpers import MEMORY

import liftbridge.log.maintenance
import liftbridge.log.recovery
import liftbridge.log.writer
from disk import write_ahead
from disk.workload import EVERYTHING, OPTIONS, Workload, note_nothing
from disk.writer import write
from liftbridge.log import LogDamagedError
from liftbridge.log.maintenance import RemovedSegments
from liftbridge.log.promise import LogPromise
from liftbridge.log.writer import LogWriter

WRONG = 1  # exit codes of a fork: an exception,
REFUSED = 2  # or a LogDamagedError
_SHIM = ctypes.CDLL(None)
NOW = time.time_ns()


def note(what: str, **facts: Any) -> None:
    """Write into the disk's journal what is begun or was told."""
    text = json.dumps({"what": what, **facts}).encode()
    _SHIM.disk_note(text, ctypes.c_size_t(len(text)))


def start_disk(root: str, journal: str, plan: list[int]) -> None:
    """Watch the files below `root` from now on; `plan` as in the shim.

    The clock stands still, as segments tell when they were created: what does the same leaves the same bytes.
    """
    time.time_ns = lambda: NOW
    _SHIM.disk_start(os.fsencode(root), os.fsencode(journal))
    set_plan(plan)


def set_plan(plan: list[int]) -> None:
    """Break what the plan says from now on."""
    kinds, at, action, error, onwards = plan
    _SHIM.disk_plan(ctypes.c_uint(kinds), ctypes.c_long(at), action, error, onwards)


def calls() -> int:
    """How many calls of the plan's kinds there were."""
    _SHIM.disk_calls.restype = ctypes.c_long
    return int(_SHIM.disk_calls())


# ---- tasks ----


def run_script(
    root: str,
    journal: str,
    plan: list[int],
    script: list[tuple[str, int]] = EVERYTHING,
    options: dict[str, int] = OPTIONS,
    attempt: int = 0,
    tolerant: bool = False,
    mutant: str = "",
) -> dict[str, Any]:
    """Run a script of operations on the log in `root`/log; a tolerant one goes on after errors."""
    if mutant:
        MUTANTS[mutant]()
    start_disk(root, journal, plan)
    work = Workload(Path(root) / "log", options, note, attempt, tolerant=tolerant)
    work.run(script)
    return {"calls": calls(), "errors": work.errors, "attempt": work.attempt}


def run_code(root: str, journal: str, plan: list[int], code: str) -> Any:
    """Run Python code in `root`, for tests of the disk itself; `result` in it goes back."""
    os.chdir(root)
    start_disk(root, journal, plan)
    names: dict[str, Any] = {"os": os, "Path": Path, "note": note, "result": None}
    exec(code, names)
    return {"calls": calls(), "result": names["result"]}


def run_write_ahead(root: str, journal: str, plan: list[int], mutant: str = "", **arguments: Any) -> Any:
    """Run a script of `write_ahead.py` on the data directory `root`."""
    if mutant:
        write_ahead.MUTANTS[mutant](setattr)
    start_disk(root, journal, plan)
    trio.run(write_ahead.Workload(Path(root), note, **arguments).run)
    return {"calls": calls()}


# ---- logs that are broken on purpose: the tests have to notice each ----


def _no_data_sync() -> None:
    liftbridge.log.writer.sync_data = lambda fd: None


def _remove_without_sync(segment) -> None:
    for path in segment.parent.glob(f"{segment.stem}.*"):
        path.unlink()


def _no_directory_sync() -> None:
    liftbridge.log.writer.sync_directory = lambda directory: None
    liftbridge.log.maintenance.remove_segment = _remove_without_sync


def _no_sync_in_recovery() -> None:
    liftbridge.log.recovery.sync_data = lambda fd: None


def _synced_before_it_is() -> None:
    sync_files = LogWriter._sync_files

    def told_first(self, seals, active):
        note("synced", offset=active.next_offset)
        sync_files(self, seals, active)

    LogWriter._sync_files = told_first


def _second_try_of_a_sync() -> None:
    def twice(fd: int) -> None:
        try:
            os.fdatasync(fd)
        except OSError:
            os.fdatasync(fd)

    liftbridge.log.writer.sync_data = twice


def _errors_swallowed() -> None:
    append = LogWriter.append

    def swallow(self, builder, epoch=0):
        try:
            return append(self, builder, epoch)
        except OSError:
            return self._state.segments.active.next_offset

    LogWriter.append = swallow


def _failures_forgotten() -> None:
    sync = LogWriter.sync

    def forget(self):
        self._state.failed = None
        return sync(self)

    LogWriter.sync = forget


def _removed_before_it_is_noted() -> None:
    store, delete = LogPromise.store, RemovedSegments.delete

    def deleted_first(self):
        LogPromise.store = lambda self: None
        delete(self)
        LogPromise.store = store
        self._state.promise.store()

    RemovedSegments.delete = deleted_first


def _truncated_before_it_is_noted() -> None:
    LogPromise.withdraw_from = lambda self, offset: None


MUTANTS: dict[str, Callable[[], None]] = {
    "no data sync": _no_data_sync,
    "no directory sync": _no_directory_sync,
    "no sync in recovery": _no_sync_in_recovery,
    "synced before it is": _synced_before_it_is,
    "second try of a sync": _second_try_of_a_sync,
    "errors swallowed": _errors_swallowed,
    "failures forgotten": _failures_forgotten,
    "removed before it is noted": _removed_before_it_is_noted,
    "truncated before it is noted": _truncated_before_it_is_noted,
}

TASKS: dict[str, Callable[..., Any]] = {
    "script": run_script,
    "code": run_code,
    "write-ahead": run_write_ahead,
    "write": write,
}


# ---- the loop ----


def attempt(task: str, arguments: dict[str, Any]) -> tuple[int, Any]:
    """Do a task. Return an exit code, and what the task returned or what was wrong."""
    try:
        return 0, TASKS[task](**arguments)
    except LogDamagedError as error:
        return REFUSED, [str(error.path), error.position, error.reason]
    except BaseException:
        return WRONG, traceback.format_exc()


def in_fork(task: str, arguments: dict[str, Any]) -> tuple[int, Any]:
    """Do a task in a fork. The code is minus the signal if that is killed."""
    reader, writer = os.pipe()
    pid = os.fork()
    if pid == 0:
        os.close(reader)
        code, answer = attempt(task, arguments)
        with os.fdopen(writer, "w") as pipe:
            json.dump(answer, pipe)
        os._exit(code)
    os.close(writer)
    print(json.dumps(pid), flush=True)
    with os.fdopen(reader) as pipe:
        text = pipe.read()
    _, status = os.waitpid(pid, 0)
    return os.waitstatus_to_exitcode(status), json.loads(text) if text else None


def directly(task: str, arguments: dict[str, Any]) -> tuple[int, Any]:
    """Do a task in this process, and undo `start_disk`."""
    print(json.dumps(os.getpid()), flush=True)
    clock = time.time_ns
    try:
        return attempt(task, arguments)
    finally:
        _SHIM.disk_stop()
        time.time_ns = clock
        gc.collect()  # closes the files of logs that were left open


def warm_up() -> None:
    """Do everything once here, or each fork begins with cold code and makes the same records anew."""
    with tempfile.TemporaryDirectory(dir=MEMORY) as directory:
        work = Workload(Path(directory) / "log", OPTIONS, note_nothing)
        work.run(EVERYTHING)
        assert work.log is not None
        work.log.close()
    gc.collect()
    gc.freeze()  # a collection in a fork would write to, and so copy, every page that has an object


def main() -> None:
    """Serve tasks until standard input ends."""
    warm_up()
    for line in sys.stdin:
        request = json.loads(line)
        code, answer = (in_fork if request["fork"] else directly)(request["task"], request["arguments"])
        print(json.dumps({"code": code, "answer": answer}), flush=True)


if __name__ == "__main__":
    main()
