"""The ways in which a handler can end: exceptions of all kinds, the timeout, and the grace period."""

import asyncio
import contextlib
import signal
import sys
import threading
import time

import anyio
import pytest
from calls import TIMEOUT
from client_support import both_backends, in_thread, run
from queue_support import GROUP, counted, filled
from servers import until

import liftbridge.client as lc
from liftbridge.client._queues import outcomes, supervisor

if sys.version_info < (3, 11):
    from exceptiongroup import BaseExceptionGroup


class Abort(BaseException):
    pass


class UnprintableError(Exception):
    def __str__(self):
        return self.missing


RAISED = {
    "Abort: now": Abort("now"),
    "GeneratorExit: ": GeneratorExit(),
    "CancelledError: ": asyncio.CancelledError(),
    "StopAsyncIteration: ": StopAsyncIteration(),
    "UnprintableError: <str() failed>": UnprintableError(),
    "Abort: 1; KeyError: 2": BaseExceptionGroup("a", [Abort(1), BaseExceptionGroup("b", [KeyError(2)])]),
}


@pytest.fixture(scope="module")
def server(tmp_path_factory, deployment):
    with deployment(tmp_path_factory.mktemp("outcomes"), {"cursors.stream.partitions": 1}) as running:
        yield running


@pytest.fixture
def short_cleanup(monkeypatch):
    monkeypatch.setattr(outcomes, "CLEANUP_SECONDS", 0.05)


@pytest.fixture
def long_cleanup(monkeypatch):
    monkeypatch.setattr(outcomes, "CLEANUP_SECONDS", TIMEOUT)


@pytest.fixture
def overrun(monkeypatch):
    """Stop the supervisor's clock, and return a function that lets the running jobs take so many seconds."""
    now = time.monotonic()

    def advance(seconds):
        nonlocal now
        now = time.monotonic() + seconds

    monkeypatch.setattr(supervisor, "monotonic", lambda: now)
    return advance


def work_until(backend, server, name, handler, meanwhile, **settings):
    """Run an async worker while a function of the test blocks, then cancel it."""

    async def scenario():
        async with lc.connect(server.address) as client, anyio.create_task_group() as tasks:
            tasks.start_soon(lambda: client.work(name, handler, group=GROUP, max_deliver=1, **settings))
            await in_thread(meanwhile)
            tasks.cancel_scope.cancel()

    run(backend, scenario)


def work_in_threads_until(plain, name, handler, expected, **settings):
    """Run a synchronous worker until the queue has the expected numbers. Deleting the queue ends it."""

    def finish():
        try:
            counted(plain, name, **expected)
            reached.append(True)
        finally:
            plain.cluster.purge_queue(name, GROUP, "queue")

    reached, watching = [], threading.Thread(target=finish)
    watching.start()
    with pytest.raises(lc.NotFoundError):
        plain.work(name, handler, group=GROUP, max_deliver=1, **settings)
    watching.join()
    assert reached


def reasons(plain, name):
    with plain.subscribe(f"{name}.dead", start="earliest", stop="latest") as letters:
        return sorted(each.headers["Liftbridge-Dead-Reason"].decode() for each in letters)


@pytest.mark.parametrize("style", ["asyncio", "trio", 1, 2])
def test_any_exception_fails_its_job_and_the_worker_continues(server, plain, style):
    name, errors = filled(plain, len(RAISED) + 1), list(RAISED.values())
    expected = {"done": 1, "dead_letters": len(RAISED)}

    def handler(job):
        if job.offset < len(errors):
            raise errors[job.offset]

    async def async_handler(job):
        handler(job)

    if isinstance(style, str):
        work_until(style, server, name, async_handler, lambda: counted(plain, name, **expected))
    else:
        work_in_threads_until(plain, name, handler, expected, concurrency=style)
    assert reasons(plain, name) == sorted(RAISED)


@both_backends
def test_exit_within_a_task_group_fails_the_job_and_ends_the_worker(server, plain, backend):
    name = filled(plain, 2)

    async def handler(job):
        raise BaseExceptionGroup("tasks", [SystemExit(3)])

    async def scenario():
        async with lc.connect(server.address) as client:
            with pytest.raises(BaseExceptionGroup):
                await client.work(name, handler, group=GROUP, max_deliver=1)

    run(backend, scenario)
    counted(plain, name, dead=1, waiting=1)


def test_keyboard_interrupt_is_a_failure_where_it_cannot_be_ctrl_c(plain):
    def handler(job):
        raise KeyboardInterrupt

    for concurrency, expected in ((1, {"waiting": 1}), (2, {"dead": 1})):
        name = filled(plain, 1)
        with pytest.raises(KeyboardInterrupt):
            plain.work(name, handler, group=GROUP, max_deliver=1, concurrency=concurrency)
        counted(plain, name, **expected)


def test_handler_that_cancels_its_own_task_does_not_stop_the_worker(server, plain):
    name = filled(plain, 3)

    async def handler(job):
        asyncio.current_task().cancel()
        await asyncio.sleep(0)

    work_until("asyncio", server, name, handler, lambda: counted(plain, name, dead=3))


def test_generator_is_no_handler(plain):
    def handler(job):
        yield

    with pytest.raises(TypeError, match="generator"):
        plain.work("any", handler, group=GROUP)


@both_backends
@pytest.mark.parametrize("swallows", [False, True])
def test_timeout_cancels_the_handler_and_fails_its_job(server, plain, backend, swallows, overrun):
    name = filled(plain, 3)

    async def handler(job):
        with contextlib.suppress(*[BaseException] * swallows):
            if job.offset == 1:
                overrun(0.3)
                await anyio.sleep_forever()

    work_until(
        backend, server, name, handler, lambda: counted(plain, name, done=2, dead_letters=1), timeout=0.3
    )
    assert reasons(plain, name) == ["TimeoutError: the job took longer than 0.3 s (timeout)"]


@pytest.mark.parametrize("concurrency", [1, 2])
def test_timeout_interrupts_a_synchronous_handler(plain, concurrency, caplog, overrun, long_cleanup):
    name, cleaned = filled(plain, 4), []
    all_hang = threading.Barrier(concurrency, action=lambda: overrun(0.3))

    def hang():
        all_hang.wait(TIMEOUT)
        while True:
            time.sleep(0.01)

    def handler(job):
        try:
            if job.offset < 2:
                hang()
        finally:
            cleaned.append(job.offset)

    expected = {"done": 2, "dead_letters": 2}
    work_in_threads_until(plain, name, handler, expected, concurrency=concurrency, timeout=0.3)
    assert sorted(cleaned) == [0, 1, 2, 3]
    assert ", in hang\n" in caplog.text
    assert signal.getsignal(signal.SIGVTALRM) is signal.SIG_DFL


def test_blocked_threads_are_replaced_up_to_a_limit(plain, short_cleanup, monkeypatch):
    monkeypatch.setattr(supervisor, "_MAX_STUCK", 1)
    name, unblocked, threads = filled(plain, 20), threading.Event(), []

    def handler(job):
        threads.append(threading.current_thread())
        unblocked.wait(TIMEOUT)

    with pytest.raises(RuntimeError, match="cannot be stopped: restart the process"):
        plain.work(name, handler, group=GROUP, max_deliver=1, concurrency=2, timeout=0.05)
    unblocked.set()
    for thread in threads:
        thread.join()
    until(lambda: counted(plain, name, workers=(), done=0).dead >= 4)


@pytest.mark.parametrize("limit", [{"grace": 0}, {"timeout": 0.1}])
def test_asyncio_handler_is_cancelled_once_and_can_await_in_finally(
    server, plain, limit, overrun, long_cleanup
):
    name, started, cleaned = filled(plain, 1), threading.Event(), []

    async def handler(job):
        try:
            overrun(0.1)
            started.set()
            await asyncio.sleep(TIMEOUT)
        finally:
            await asyncio.sleep(0.05)
            await asyncio.sleep(0.05)
            cleaned.append(job.offset)

    work_until("asyncio", server, name, handler, lambda: started.wait(TIMEOUT), **limit)
    assert cleaned == [0]
    counted(plain, name, **{"waiting" if "grace" in limit else "dead": 1})


def test_cleanup_that_hangs_is_cancelled_too(server, plain, short_cleanup):
    name, started, cancellations = filled(plain, 1), threading.Event(), []

    async def handler(job):
        started.set()
        for _ in range(2):
            with pytest.raises(asyncio.CancelledError) as raised:
                await asyncio.sleep(TIMEOUT)
            cancellations.append(raised)

    work_until("asyncio", server, name, handler, lambda: started.wait(TIMEOUT), grace=0)
    assert len(cancellations) == 2
    counted(plain, name, waiting=1, done=0)


def test_leaving_a_loop_counts_unless_the_worker_has_stopped(plain):
    name, deliveries = filled(plain, 1), []
    for stops in (True, False, False):
        with plain.queue(name, group=GROUP, max_deliver=2) as jobs:
            deliveries.append(next(jobs).delivery)
            if stops:
                jobs.stop()
    assert deliveries == [1, 1, 2]
    counted(plain, name, dead_letters=1)
    assert reasons(plain, name) == ["the worker left its `queue` block without giving the job a result"]


@both_backends
def test_cancelling_a_loop_counts_no_delivery(server, plain, backend):
    name = filled(plain, 1)

    async def scenario():
        async with lc.connect(server.address) as client:
            with anyio.CancelScope() as scope:
                async with client.queue(name, group=GROUP, max_deliver=1) as jobs:
                    await anext(jobs)
                    scope.cancel()
                    await anyio.sleep_forever()

    run(backend, scenario)
    counted(plain, name, waiting=1, dead=0)
