"""The pytest fixture `liftbridge` in plain, async and parallel runs."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import textwrap
import time

import pytest
from calls import TIMEOUT

OPTIONS = ["-q", "-p", "pytest_liftbridge", "-p", "no:cacheprovider"]
# Without what pytest tells the workers of this run.
ENVIRONMENT = {name: text for name, text in os.environ.items() if not name.startswith("PYTEST_")}


def run_pytest(folder, tests, *options, conftest=""):
    """Run tests as a separate project, and return the output of pytest."""
    (folder / "pytest.ini").write_text("[pytest]\nfilterwarnings = error\n")
    (folder / "conftest.py").write_text(textwrap.dedent(conftest))
    (folder / "test_it.py").write_text(textwrap.dedent(tests))
    done = subprocess.run(
        [sys.executable, "-m", "pytest", *OPTIONS, *options],
        cwd=folder,
        capture_output=True,
        text=True,
        timeout=TIMEOUT * 2,
        env=ENVIRONMENT,
    )
    return done.stdout + done.stderr


TESTS = """
    import anyio
    import pytest
    from liftbridge.client import Outgoing, connect

    @pytest.fixture(scope="module")
    def shared(liftbridge_server):
        from liftbridge.client.sync import connect
        with connect(liftbridge_server.address) as client:
            client.create_stream("shared")

    @pytest.mark.parametrize("number", range(3))
    def test_plain(liftbridge, shared, number):
        names = {name for name in liftbridge.client.metadata().streams if not name.startswith("__")}
        assert names == {"shared"}
        acks = liftbridge.publish("orders", b"a", Outgoing(b"b", key=b"k"))
        assert [ack.offset for ack in acks] == [0, 1]
        assert liftbridge.publish("orders", b"c")[0].offset == 2
        assert [each.value for each in liftbridge.wait_for("orders", 2)] == [b"a", b"b"]
        assert [each.value for each in liftbridge.wait_for("orders", where=lambda each: each.key)] == [b"b"]

    def test_too_few_messages(liftbridge):
        with pytest.raises(AssertionError, match="there is no stream 'orders'"):
            liftbridge.wait_for("orders", timeout=0.1)
        liftbridge.publish("orders", b"came")
        with pytest.raises(AssertionError, match="(?s)has 1 of 2 messages.*came"):
            liftbridge.wait_for("orders", 2, timeout=0.1)

    @pytest.mark.anyio
    async def test_async(liftbridge):
        async with connect(liftbridge.address) as client, anyio.create_task_group() as tasks:

            async def later():
                await client.create_stream("late", partitions=2)
                await client.publish("late", b"0")
                await client.publish("late", b"1", partition=1)

            tasks.start_soon(later)
            assert [each.value for each in await liftbridge.aio.wait_for("late", 2)] == [b"0", b"1"]
            assert (await liftbridge.aio.publish("late", b"2"))[0].offset == 1
"""


def test_each_test_gets_an_empty_server(tmp_path):
    """`anyio` runs an async test once on Trio and once on asyncio."""
    said = run_pytest(tmp_path, TESTS)
    assert "6 passed" in said, said


WORKERS = """
    import asyncio, threading, time
    import pytest, trio
    from liftbridge.client import connect, sync

    def in_threads(address, handler, concurrency=2):
        with sync.connect(address) as client:
            client.work("jobs", handler, group="g", concurrency=concurrency, reserve=0)

    def in_one_thread(address, handler):
        in_threads(address, handler, 1)

    async def on_asyncio(address, handler):
        async with connect(address) as client:
            await client.work("jobs", handler, group="g")

    def on_trio(address, handler):
        trio.run(on_asyncio, address, handler)

    @pytest.mark.parametrize("main", [in_threads, in_one_thread, on_asyncio, on_trio])
    def test_running_job_finishes(liftbridge, main):
        liftbridge.client.create_stream("jobs", replication_factor=3, min_isr=2)
        started, finished = threading.Event(), []

        def handler(job):
            started.set()
            time.sleep(0.2)
            finished.append(job.value)

        for value in (b"first", b"second"):  # the first one is confirmed, and does not come again
            started.clear()
            liftbridge.publish("jobs", value)
            with liftbridge.worker(main, liftbridge.address, handler):
                assert started.wait(30)
        assert finished == [b"first", b"second"]

    def test_worker_may_be_stopped_before_it_works(liftbridge):
        liftbridge.client.create_stream("jobs")
        with liftbridge.worker(in_threads, liftbridge.address, print):
            pass

    def test_async_worker_awaits_its_cleanup(liftbridge):
        cleaned = []

        async def main():
            try:
                await asyncio.Event().wait()
            finally:
                await asyncio.sleep(0)
                cleaned.append(True)

        with liftbridge.worker(main):
            pass
        assert cleaned

    def test_failures_of_the_worker_fail_the_test(liftbridge):
        with pytest.raises(ZeroDivisionError), liftbridge.worker(lambda: 1 / 0):
            liftbridge.wait_for("results", timeout=0.01)
        release = threading.Event()
        with pytest.raises(AssertionError, match="still runs"), liftbridge.worker(release.wait, timeout=0.01):
            pass
        release.set()
"""


def test_worker_on_three_replicas_is_stopped_cleanly(tmp_path):
    said = run_pytest(tmp_path, WORKERS)
    assert "7 passed" in said, said


def test_fixture_works_with_xdist(tmp_path):
    said = run_pytest(tmp_path, TESTS, "-n2", "-k", "plain")
    assert "3 passed" in said, said


def test_fixture_liftbridge_config_sets_server_settings(tmp_path):
    tests = """
        def test_settings(liftbridge):
            liftbridge.client.fetch_cursor("any", "any")
    """
    conftest = """
        import pytest

        @pytest.fixture(scope="session")
        def liftbridge_config():
            return {"cursors.stream.partitions": 0}
    """
    said = run_pytest(tmp_path, tests, conftest=conftest)
    assert "CursorsDisabledError: this cluster stores no cursors" in said, said


def test_failed_server_start_is_reported_with_its_reason(tmp_path):
    conftest = """
        import pytest

        @pytest.fixture(scope="session")
        def liftbridge_config():
            return {"no.such.key": 1}
    """
    said = run_pytest(tmp_path, "def test_settings(liftbridge): pass", conftest=conftest)
    assert "does not start; its output:" in said and "no.such.key" in said, said


def test_plugin_imports_nothing_until_it_is_used():
    """pytest imports the plugin at each start, before coverage begins."""
    code = (
        "import pytest, sys; old = set(sys.modules); import pytest_liftbridge; print(*set(sys.modules) - old)"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout.split() == ["pytest_liftbridge"]


def test_server_ends_when_pytest_is_killed(tmp_path):
    tests = """
        import os, time

        def test_endless(liftbridge, liftbridge_server):
            print(liftbridge_server.pid, flush=True)
            time.sleep(1000)
    """
    (tmp_path / "test_it.py").write_text(textwrap.dedent(tests))
    command = [sys.executable, "-m", "pytest", *OPTIONS, "-s", "test_it.py"]
    with subprocess.Popen(
        command, cwd=tmp_path, stdout=subprocess.PIPE, text=True, env=ENVIRONMENT
    ) as process:
        server = int(process.stdout.readline())
        process.kill()
    deadline = time.monotonic() + TIMEOUT
    with pytest.raises(ProcessLookupError):
        while time.monotonic() < deadline:
            os.kill(server, signal.SIG_DFL)
            time.sleep(0.01)
