"""The pytest fixture `liftbridge` in plain, async and parallel runs."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import textwrap

import pytest
from harness import run_python, start_python
from waiting import until

# Without the other plugins of this environment, and without what pytest tells the workers of this run.
PYTEST = """
import os, sys
for name in [name for name in os.environ if name.startswith("PYTEST_")]:
    del os.environ[name]
os.environ["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"
import pytest
sys.exit(pytest.main(["-q", "-p", "pytest_liftbridge", "-p", "no:cacheprovider", *sys.argv[1:]]))
"""
CONFTEST = """
    import pytest

    @pytest.fixture(scope="session")
    def liftbridge_config():
        return {}
"""


def write_project(folder, **modules):
    """Write a separate project, and return the words of a Python command that runs its tests."""
    (folder / "pytest.ini").write_text("[pytest]\nfilterwarnings = error\n")
    for name, text in modules.items():
        (folder / f"{name}.py").write_text(textwrap.dedent(text))
    return ["-c", PYTEST, str(folder), f"--basetemp={folder / 'tmp'}"]


TESTS = """
    from unittest import mock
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
        assert [each.value for each in liftbridge.wait_for("orders", 2, timeout=30)] == [b"a", b"b"]
        keyed = liftbridge.wait_for("orders", where=lambda each: each.key, timeout=30)
        assert [each.value for each in keyed] == [b"b"]

    def test_stream_is_keyed_if_its_first_messages_have_keys(liftbridge):
        liftbridge.publish("keyed", b"no key", Outgoing(b"paid", key=b"order"))
        assert not liftbridge.client.create_stream("keyed", keyed=True, exist_ok=True)
        assert not liftbridge.client.create_stream("keyed", exist_ok=True)
        assert [each.value for each in liftbridge.client.history("keyed", b"order")] == [b"paid"]
        liftbridge.publish("keyless", b"a", Outgoing(b"b"))
        liftbridge.publish("long", Outgoing(b"a", key=b"k"), Outgoing(b"b", key=b"k" * 2000))
        assert not liftbridge.client.stream("keyless").keyed and not liftbridge.client.stream("long").keyed

    def test_too_few_messages(liftbridge):
        with pytest.raises(AssertionError, match="there is no stream 'orders'"):
            liftbridge.wait_for("orders", timeout=0.1)
        liftbridge.publish("orders", b"came")
        timeouts = []  # this one expires when the first message has arrived, however long that takes

        def move_on_after(seconds):
            timeouts.append(anyio.CancelScope())
            return timeouts[0]

        with mock.patch("liftbridge.testing.fixture.anyio", wraps=anyio, move_on_after=move_on_after):
            with pytest.raises(AssertionError, match="(?s)has 1 of 2 messages.*came"):
                liftbridge.wait_for("orders", 2, where=lambda message: timeouts[0].cancel() or True)

    @pytest.mark.anyio
    async def test_async(liftbridge):
        async with connect(liftbridge.address) as client, anyio.create_task_group() as tasks:

            async def later():
                await client.create_stream("late", partitions=2)
                await client.publish("late", b"0")
                await client.publish("late", b"1", partition=1)

            tasks.start_soon(later)
            late = await liftbridge.aio.wait_for("late", 2, timeout=30)
            assert [each.value for each in late] == [b"0", b"1"]
            assert (await liftbridge.aio.publish("late", b"2"))[0].offset == 1
"""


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

    READERS = {
        "member": lambda client: client.consumer("g", streams=["clicks"], start="earliest"),
        "subscription": lambda client: client.subscribe("clicks", start="earliest"),
        "queue": lambda client: client.queue("clicks", group="g"),
    }

    @pytest.mark.parametrize("kind", READERS)
    def test_waiting_reader_is_stopped_and_cleans_up(liftbridge, kind):
        def main():
            with sync.connect(liftbridge.address) as client:
                try:
                    with READERS[kind](client) as clicks:
                        for click in clicks:
                            client.publish("views", click.value)
                finally:
                    client.publish("views", b"stopped")

        liftbridge.client.create_stream("views")
        liftbridge.publish("clicks", b"one")
        with liftbridge.worker(main):
            liftbridge.wait_for("views")
        assert [view.value for view in liftbridge.wait_for("views", 2)] == [b"one", b"stopped"]
        if kind == "member":
            assert liftbridge.client.fetch_cursor("__group:g", "clicks") == 0
            assert not liftbridge.client.cluster.groups(["g"]).groups["g"].members

    def test_worker_that_never_waits_is_stopped(liftbridge):
        def main():
            while True:
                liftbridge.client.metadata()

        with liftbridge.worker(main, timeout=3):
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


@pytest.fixture(scope="module")
def report(tmp_path_factory):
    """The output of a run in which two workers of xdist take one of those modules each."""
    folder = tmp_path_factory.mktemp("project")
    words = write_project(folder, test_helpers=TESTS, test_workers=WORKERS)
    options = "-p", "anyio.pytest_plugin", "-p", "xdist.plugin", "-n2", "--dist=loadfile", "-vv"
    done = run_python(*words, *options, folder=folder, seconds=110)
    return done.out + done.err


@pytest.mark.slow
def test_each_test_gets_an_empty_server(report):
    """`anyio` runs an async test once on Trio and once on asyncio."""
    assert report.count("PASSED test_helpers.py") == 7, report


@pytest.mark.slow
def test_worker_on_three_replicas_is_stopped_cleanly(report):
    assert report.count("PASSED test_workers.py") == 11, report


@pytest.mark.slow
def test_fixture_works_with_xdist(report):
    assert set(re.findall(r"\[(gw\d)\].* PASSED", report)) == {"gw0", "gw1"}, report
    assert " 18 passed in " in report, report


@pytest.mark.slow
def test_failed_server_start_is_reported_with_its_reason(tmp_path):
    conftest = CONFTEST.format({"no.such.key": 1})
    words = write_project(tmp_path, conftest=conftest, test_it="def test_settings(liftbridge): pass")
    said = run_python(*words, folder=tmp_path, seconds=110).out
    assert "does not start; its output:" in said and "no.such.key" in said, said


def test_plugin_imports_nothing_until_it_is_used():
    """pytest imports the plugin at each start, before coverage begins."""
    code = (
        "import pytest, sys; old = set(sys.modules); import pytest_liftbridge; print(*set(sys.modules) - old)"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout.split() == ["pytest_liftbridge"]


def test_server_has_the_settings_of_liftbridge_config_and_ends_when_pytest_is_killed(tmp_path):
    tests = """
        import time
        import pytest
        from liftbridge.client import CursorsDisabledError

        def test_endless(liftbridge, liftbridge_server):
            with pytest.raises(CursorsDisabledError, match="this cluster stores no cursors"):
                liftbridge.client.fetch_cursor("any", "any")
            print(f"<{liftbridge_server.pid}>", flush=True)
            time.sleep(1000)
    """
    words = write_project(tmp_path, conftest=CONFTEST.format({"cursors.stream.partitions": 0}), test_it=tests)
    output = tmp_path / "output"
    with open(os.devnull) as nothing, output.open("w") as file:
        process = start_python([*words, "-s"], {}, (nothing.fileno(), file.fileno(), file.fileno()))
    try:
        found = until(
            lambda: re.search(r"<(\d+)>", output.read_text()),
            90,
            alive=lambda: process.poll() is None,
            describe=output.read_text,
        )
    finally:
        process.kill()
        process.wait()

    def has_ended():
        try:
            os.kill(int(found[1]), 0)
        except ProcessLookupError:
            return True
        return False

    until(has_ended)
