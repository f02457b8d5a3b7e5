"""Selects and orders the tests, and provides the fixtures that all of them share."""

import asyncio
import gc
import logging
import os
import random
import shutil
import signal
import sys

import pytest
import suites
from build_cache import cached
from harness import Server
from hypothesis import HealthCheck, settings
from one_address import OneAddress, UnreachableServers
from rounds import soak
from scheduling import prefer_throughput
from servers import Servers

from liftbridge.util.containment import FAILURES

# Hypothesis takes seconds to compute its tables of characters and constants, so all checkouts share them.
os.environ.setdefault("HYPOTHESIS_STORAGE_DIRECTORY", str(cached("hypothesis", lambda directory: None)))

# How long an example takes says how busy the machine is, and nothing else. The examples are the same in every
# run, so a change causes each new failure. `make fuzz` tries new ones.
settings.register_profile(
    "liftbridge",
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],
    derandomize=True,
    max_examples=soak(40, 200),
)
settings.load_profile("liftbridge")

# In the background or under nohup, these signals are ignored, and every program that a test
# starts and interrupts would inherit that.
signal.signal(signal.SIGINT, signal.default_int_handler)
signal.signal(signal.SIGHUP, signal.SIG_DFL)

prefer_throughput()
Server.under_pytest = True

# The virtual cluster forks, and replaces the system calls of Linux.
collect_ignore = [] if sys.platform == "linux" else ["virtual"]

# The order in which workers take the files. The long ones come first, so that no worker is left with one at
# the end. Directories that are not listed follow; their files are short.
LONGEST_FIRST = (
    "sdk",
    "model",
    "chaos",
    "packaging",
    "testing",
    "clients",
    "clustering",
    "server",
    "conformance",
    "transfer",
    "virtual",
    "bench",
    "crash",
    "sim",
    "log",
    "cli",
)


def pytest_addoption(parser):
    parser.addoption("--suite", choices=suites.SUITES, help="run one suite of tests/support/suites.py")
    parser.addoption(
        "--one-address",
        action="store_true",
        help="run only the tests that can use a cluster behind one address, and run them that way",
    )


def pytest_configure(config):
    suites.selected = config.getoption("suite")


def pytest_ignore_collect(collection_path):
    """Do not import the files of other suites, because every worker would spend seconds on them."""
    is_test_file = collection_path.match("test_*.py")
    if suites.selected and is_test_file and not suites.may_contain(collection_path, suites.selected):
        return True
    return None  # False would override `collect_ignore` and `--ignore`


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Keep the garbage collector away from the collected tests and their modules, which all stay."""
    gc.set_threshold(20_000)  # tests allocate much that dies young, and the default is 700
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


@pytest.hookimpl(trylast=True)
def pytest_sessionfinish():
    """Collect the garbage of the tests once, instead of several times while the interpreter exits."""
    gc.collect()
    gc.freeze()


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    """Let each worker of pytest-xdist import the tests in an order of its own.

    In a fresh clone they are compiled first. So the workers share that, and find what others have compiled.
    """
    report = yield
    if isinstance(collector, pytest.Directory):
        random.Random(os.environ.get("PYTEST_XDIST_WORKER", "")).shuffle(report.result)
    return report


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup():
    """Give each test asyncio's own event loops, whichever tests ran before it in this process.

    The first NATS connection imports trio-asyncio. From then on, `asyncio.new_event_loop` returns loops that
    run inside Trio, unless the calling thread has set a policy. Playwright fails on such a loop and leaves
    Trio running.
    """
    if "trio_asyncio" in sys.modules:
        asyncio.set_event_loop_policy(asyncio.DefaultEventLoopPolicy())
        asyncio.new_event_loop = asyncio.events.new_event_loop = asyncio.SelectorEventLoop  # in other threads


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item):
    """Fail a test during which this process or a server has contained an exception, which is always a bug."""
    try:
        yield
    finally:
        registry = FAILURES.get()
        found = [*map(str, registry.current() or registry.totals), *Server.contained_failures]
        registry.clear()
        Server.contained_failures.clear()
    if found and not item.get_closest_marker("contains_failures"):
        pytest.fail("exceptions were contained:\n" + "\n".join(found), pytrace=False)


def pytest_generate_tests(metafunc):
    """Repeat a test through one address if it has the mark, or if `--one-address` asks for all of them."""
    marks = {mark.name for mark in metafunc.definition.iter_markers()}
    has_choice = "deployment" in metafunc.fixturenames
    assert has_choice or "one_address" not in marks, "the test's server must come from `deployment`"
    is_wanted = "one_address" in marks or metafunc.config.getoption("one_address")
    if has_choice and is_wanted and "direct_only" not in marks:
        repeated = pytest.param(OneAddress, id="one_address", marks=pytest.mark.slow)
        metafunc.parametrize(
            "deployment", [pytest.param(None, id=pytest.HIDDEN_PARAM), repeated], indirect=True
        )


def _uses_one_address(item):
    return hasattr(item, "callspec") and item.callspec.params.get("deployment") is OneAddress


def pytest_collection_modifyitems(config, items):
    """Keep the selected tests, and order their files identically in all workers."""
    if suites.selected:
        suites.mark_unsampled_cases(items)
    kept, deselected = [], []
    for item in items:
        suite = suites.suite_of(item.path, {mark.name for mark in item.iter_markers()})
        is_kept = suites.selected in (None, suite) and (
            _uses_one_address(item) or not config.getoption("one_address")
        )
        (kept if is_kept else deselected).append(item)
    config.hook.pytest_deselected(items=deselected)
    items[:] = kept

    def rank(item):
        directory = item.path.parent.name
        place = LONGEST_FIRST.index(directory) if directory in LONGEST_FIRST else len(LONGEST_FIRST)
        return place, item.path, _uses_one_address(item)  # so a file starts each kind of server once

    items.sort(key=rank)


@pytest.fixture(scope="module", autouse=True)
def _delete_module_directories(request, tmp_path_factory):
    """Delete the temporary directories of a module whose tests have passed.

    pytest would delete them after the last test, which takes up to a minute once they have reached the disk.
    Fixtures with a wider scope than a module therefore must not use `tmp_path_factory`.
    """
    base = tmp_path_factory.getbasetemp()
    earlier, failures = set(base.iterdir()), request.session.testsfailed
    yield
    if request.session.testsfailed == failures:
        for path in set(base.iterdir()) - earlier:
            shutil.rmtree(path, ignore_errors=True)  # pytest deletes the rest, such as its symbolic links


@pytest.fixture(autouse=True)
def _restore_log_level():
    """Programs that a test runs in this process set the level, which would hide warnings from later tests."""
    logger = logging.getLogger("liftbridge")
    level = logger.level
    yield
    logger.setLevel(level)


# Of a class, which a function outside one is for itself: Hypothesis refuses those of a function.
@pytest.fixture(scope="class")
def unsynced():
    """Nothing waits for the disk: for tests that open hundreds of journals, where no power is lost."""
    with pytest.MonkeyPatch.context() as patch:
        for name in ("fsync", "fdatasync"):
            patch.setattr(os, name, lambda descriptor: None, raising=False)
        yield


@pytest.fixture(scope="module")
def deployment(request):
    """The class with which a fixture starts the server that clients reach: `Server` or `OneAddress`."""
    return getattr(request, "param", None) or Server


@pytest.fixture(scope="module")
def cluster_deployment(deployment):
    """The same for a fixture that starts a cluster: `Servers` or `UnreachableServers`."""
    return UnreachableServers if deployment is OneAddress else Servers


@pytest.fixture
def server(tmp_path):
    """A server with an embedded NATS server and nothing in it."""
    with Server(tmp_path / "server") as running:
        yield running


@pytest.fixture
def api(server):
    """grpcio stubs to `server`."""
    return server.api()
