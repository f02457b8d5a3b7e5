"""Starts servers, other commands and benchmarks as forks of a process that has imported their modules.

Tests start thousands of servers and commands, and importing takes about ten times as long as the rest of a
start. A fork is a real process and does what `python WORDS` does, with the same arguments, environment, input
and output. It is a child of the process that asks for it, which can wait for it.

A benchmark and `liftbridge dev` start programs of ours in turn. They get a process of their own that forks
those, and `subprocess.Popen` asks it.

Invariant: a process that forks has one thread, no running event loop, and no open file that a server could
see.
"""

from __future__ import annotations

import atexit
import contextlib
import ctypes
import gc
import importlib.util
import json
import os
import pkgutil
import runpy
import signal
import socket
import subprocess
import sys
import threading
import time
import types
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import IO, Any, NoReturn

import no_sync

_SUBREAPER = 36  # PR_SET_CHILD_SUBREAPER: who adopts grandchildren whose parent has ended
_PARENT_DEATH_SIGNAL = 1  # PR_SET_PDEATHSIG
_MOST = 1 << 20  # bytes of a request
COMMAND = "liftbridge.cli.main"
# What commands import only when they need it, in addition to the modules of `liftbridge.cli`.
_DEFERRED = ("liftbridge.bench.main", "liftbridge.client.sync", "difflib")
_ONLY_SERVERS = "--only-servers"

# Only Linux has subreapers. Elsewhere, init adopts all orphans.
AVAILABLE = sys.platform == "linux"

# One lock for all starters, because the whole process adopts orphans during a request.
_asking = threading.Lock()


class Process:
    """A command that was started by a fork, with the methods of `subprocess.Popen` that tests use."""

    def __init__(
        self,
        pid: int,
        stdout: IO[Any] | None = None,
        stderr: IO[bytes] | None = None,
        stdin: IO[bytes] | None = None,
    ) -> None:
        self.pid = pid
        self.stdin = stdin
        self.stdout = stdout
        self.stderr = stderr
        self.returncode: int | None = None
        self._waiting = threading.Lock()

    def poll(self) -> int | None:
        """The exit status, None while it runs."""
        with self._waiting:
            if self.returncode is None:
                pid, status = os.waitpid(self.pid, os.WNOHANG)
                if pid:
                    self.returncode = os.waitstatus_to_exitcode(status)
            return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        """Wait for the exit status. Raises subprocess.TimeoutExpired."""
        deadline = None if timeout is None else time.monotonic() + timeout
        delay = 0.002
        while (status := self.poll()) is None:
            if deadline is not None and time.monotonic() > deadline:
                raise subprocess.TimeoutExpired(f"process {self.pid}", timeout or 0)
            time.sleep(delay)
            delay = min(delay * 1.2, 0.05)
        return status

    def communicate(self, data: bytes, timeout: float) -> tuple[bytes, bytes]:
        """Give it all its input and wait for its end; returns all its output. It is killed when it takes
        longer, which raises subprocess.TimeoutExpired."""
        assert self.stdin is not None
        assert self.stdout is not None
        assert self.stderr is not None
        with self.stdout, self.stderr, ThreadPoolExecutor(3) as pool:
            pool.submit(self._feed, self.stdin, data)
            read = [pool.submit(pipe.read) for pipe in (self.stdout, self.stderr)]
            try:
                self.wait(timeout)
            finally:
                self.kill()
            return read[0].result(), read[1].result()

    @staticmethod
    def _feed(pipe: IO[bytes], data: bytes) -> None:
        with contextlib.suppress(BrokenPipeError), pipe:  # it need not read all
            pipe.write(data)

    def send_signal(self, number: int) -> None:
        """Send a signal, unless it has ended."""
        if self.poll() is None:
            os.kill(self.pid, number)

    def terminate(self) -> None:
        """SIGTERM."""
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        """SIGKILL."""
        self.send_signal(signal.SIGKILL)


class Starter:
    """The process that forks; it starts with the first command, and ends with the tests. Or it is the one at
    the other end of `connected`. With `sources`, it starts servers of the release in that directory. A fork
    cannot preload libraries, so `preload` is the LD_PRELOAD of all of them."""

    def __init__(
        self, connected: socket.socket | None = None, *, sources: str = "", preload: str = ""
    ) -> None:
        self._variables = {"PYTHONPATH": sources} if sources else {}
        self._variables |= {"LD_PRELOAD": preload} if preload else {}
        self._socket = connected

    def start(self, words: Sequence[str], environment: dict[str, str], prepare: str = "") -> Process:
        """Start the server `python WORDS`, which first runs the code `prepare`. Its output is one text."""
        read, write = os.pipe()
        nothing = os.open(os.devnull, os.O_RDONLY)
        try:
            pid = self.fork(words, environment, (nothing, write, write), prepare=prepare)
        finally:
            os.close(nothing)
            os.close(write)
        return Process(pid, os.fdopen(read, encoding="utf-8"))

    def command(
        self,
        words: Sequence[str],
        environment: dict[str, str],
        files: tuple[int, int, int] | None = None,
        folder: Path | None = None,
    ) -> Process:
        """Start `python WORDS` with these files as its input, output and errors, else a pipe for each."""
        if files is not None:
            return Process(self.fork(words, environment, files, folder))
        stdin, out, err = os.pipe(), os.pipe(), os.pipe()
        theirs = stdin[0], out[1], err[1]
        try:
            pid = self.fork(words, environment, theirs, folder)
        finally:
            for each in theirs:
                os.close(each)
        return Process(pid, os.fdopen(out[0], "rb"), os.fdopen(err[0], "rb"), os.fdopen(stdin[1], "wb"))

    def fork(
        self,
        words: Sequence[str],
        environment: dict[str, str],
        files: tuple[int, int, int],
        folder: Path | None = None,
        prepare: str = "",
    ) -> int:
        """Start `python WORDS` on these files; returns its process id."""
        request = json.dumps([list(words), environment, str(folder or Path.cwd()), prepare]).encode()
        with _asking:
            if self._socket is None:
                self._socket = self._begin()
            # Only for this moment: other orphans are not ours.
            _adopt(True)
            try:
                socket.send_fds(self._socket, [request], files)
                answer = self._socket.recv(_MOST)
            finally:
                _adopt(False)
        assert answer, "the process that starts commands has ended"
        return int(answer)

    def _begin(self) -> socket.socket:
        # Imported here, because this file also runs with released versions, which have no `util`.
        from liftbridge.util.processes import OWN_GROUP

        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with theirs:
            process = subprocess.Popen(
                [sys.executable, __file__, str(theirs.fileno()), *[_ONLY_SERVERS] * bool(self._variables)],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,  # no terminal, so that output is buffered as in a pipe
                pass_fds=[theirs.fileno()],
                env={**os.environ, **no_sync.preload(), **self._variables},
                **OWN_GROUP,
            )

        def end() -> None:
            ours.close()
            process.wait()

        atexit.register(end)
        return ours


def _adopt(yes: bool) -> None:
    """Whether this process gets the children of those of its children that end."""
    ctypes.CDLL(None).prctl(_SUBREAPER, int(yes), 0, 0, 0)


class Child(Process):
    """A program of ours, started with the arguments of `subprocess.Popen` that ours use."""

    def __init__(
        self,
        starter: Starter,
        command: Sequence[str],
        stdin: int | IO[Any] | None = None,
        stdout: int | IO[Any] | None = None,
        stderr: int | IO[Any] | None = None,
        env: dict[str, str] | None = None,
        **_: Any,
    ) -> None:
        self.args = command
        pipes: list[IO[Any] | None] = [None, None, None]
        with contextlib.ExitStack() as ours:
            files = []
            for number, given in enumerate((stdin, stdout, stderr)):
                if given == subprocess.PIPE:
                    read, write = os.pipe()
                    if number == 0:
                        given, pipes[0] = read, os.fdopen(write, "wb")
                    else:
                        given, pipes[number] = write, os.fdopen(read, "r" if number == 1 else "rb")
                    ours.callback(os.close, given)
                elif given == subprocess.DEVNULL:
                    given = ours.enter_context(open(os.devnull, "r+b", buffering=0))
                files.append(number if given is None else given if isinstance(given, int) else given.fileno())
            pid = starter.fork(command[1:], dict(os.environ) if env is None else env, tuple(files))
        super().__init__(pid, stdin=pipes[0], stdout=pipes[1], stderr=pipes[2])

    def communicate(self, data: None = None, timeout: float | None = None) -> tuple[str | None, None]:
        """Wait for its end; returns its output if that is read."""
        out = None if self.stdout is None else self.stdout.read()
        self.wait(timeout)
        return out, None

    def __enter__(self) -> Child:
        return self

    def __exit__(self, *args: object) -> None:
        if self.stdout is not None:
            self.stdout.close()
        self.wait()


# ---- the processes that fork ----


def fork_servers() -> int:
    """Import all that takes long, and fork; returns in each fork, and at the end."""
    import anyio
    import trio

    from liftbridge import cli

    gc.disable()
    # Released versions have the module `server` directly in `cli`.
    server = "cli.servers.server" if importlib.util.find_spec("liftbridge.cli.servers") else "cli.server"
    names = [COMMAND, f"liftbridge.{server}", "encodings.idna"]
    if _ONLY_SERVERS not in sys.argv:
        names += [*_DEFERRED, *(each.name for each in pkgutil.walk_packages(cli.__path__, "liftbridge.cli."))]
    # nats-py imports aiohttp if it is installed. A plain installation lacks it, and it enlarges every fork.
    sys.modules["aiohttp"] = None
    for name in names:
        importlib.import_module(name)
    del sys.modules["aiohttp"]
    # Import what AnyIO needs with Trio and with asyncio.
    trio.run(anyio.sleep, 0)
    anyio.run(anyio.sleep, 0)
    if sys.version_info < (3, 14):
        import trio_asyncio  # noqa: F401 - with the first connection to NATS
    gc.freeze()  # permanently: a collection would copy every page that a fork shares with this process
    gc.enable()
    return fork_each(socket.socket(fileno=int(sys.argv[1])), bound=True)


def fork_each(requests: socket.socket, *, bound: bool = False) -> int:
    """Fork a process for each request; returns in each of them, and at the end. `bound`: whether they are
    killed when the process that asks ends, as when somebody kills pytest."""
    while True:
        request, (*files,), _, _ = socket.recv_fds(requests, _MOST, 3)
        if not request:
            return 0
        read, write = os.pipe()
        between = os.fork()
        if between == 0:
            parent = os.getpid()
            server = os.fork()
            if server:
                os.write(write, str(server).encode())
                os._exit(0)
            if bound:
                _end_with_adopter(parent)
            for each in (read, write, requests.detach()):
                os.close(each)
            return serve(*json.loads(request), files)
        os.waitpid(between, 0)  # from now on the server is a child of who has asked
        requests.send(os.read(read, 100))
        for each in (read, write, *files):
            os.close(each)


def _end_with_adopter(parent: int) -> None:
    """Wait until another process has adopted this one, and end when that one does."""
    while os.getppid() == parent:
        time.sleep(0.0001)
    ctypes.CDLL(None).prctl(_PARENT_DEATH_SIGNAL, signal.SIGKILL, 0, 0, 0)


def serve(words: list[str], environment: dict[str, str], folder: str, prepare: str, files: list[int]) -> int:
    """Be `python WORDS`; returns its exit status."""
    os.setpgid(0, 0)
    for number, each in enumerate(files):
        os.dup2(each, number)
        os.close(each)
    sys.stdout.reconfigure(line_buffering=os.isatty(1))
    os.chdir(folder)
    os.environ.clear()
    os.environ.update(environment)
    time.tzset()
    exec(prepare, {})
    if words[:2] != ["-m", COMMAND] or words[2:3] == ["dev"]:
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        if os.fork() == 0:
            ours.close()
            return fork_each(theirs)
        theirs.close()
        start_by_forks(Starter(ours))
    if words[0] == "-c":
        sys.argv = ["-c", *words[2:]]
        sys.path.insert(0, "")
        main = sys.modules["__main__"] = types.ModuleType("__main__")
        exec(compile(words[1], "<string>", "exec"), vars(main))
        return 0
    if words[0] != "-m":
        sys.argv = words
        sys.path.insert(0, str(Path(words[0]).parent))
        runpy.run_path(words[0], run_name="__main__")
        return 0
    sys.argv = ["liftbridge", *words[2:]]
    status: int = importlib.import_module(words[1]).main()
    return status


def start_by_forks(starter: Starter) -> None:
    """Make `subprocess.Popen` fork liftbridge's programs, and start all others normally."""
    start = subprocess.Popen

    def popen(command: Any, *arguments: Any, **options: Any) -> Any:
        ours = command[0] == sys.executable and (command[1].endswith(".py") or "liftbridge." in command[2])
        return Child(starter, command, **options) if ours else start(command, *arguments, **options)

    subprocess.Popen = popen  # type: ignore[assignment, misc]


def exit_without_teardown(status: int | None) -> NoReturn:
    """Exit as the children of `multiprocessing` do. Freeing all modules would copy every page that a fork
    shares with its parent, which takes longer than most commands."""
    threading._shutdown()
    atexit._run_exitfuncs()
    for stream in (sys.stdout, sys.stderr):
        if not stream.closed:
            stream.flush()
    os._exit(status or 0)


if __name__ == "__main__":
    del sys.path[0]  # the folder of this file
    try:
        exit_status = fork_servers()
    except SystemExit as stop:
        if not isinstance(stop.code, int | None):
            raise
        exit_status = stop.code
    exit_without_teardown(exit_status)
