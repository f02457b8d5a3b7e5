"""Fixtures of all tests: a running server, and stubs to talk to it."""

import asyncio
import functools
import os
import random
import signal
import subprocess
import sys
import types
from pathlib import Path

import harness
import pytest
from harness import Server
from hypothesis import settings

from liftbridge.nats.embedded import EmbeddedNats

# How long an example takes says how busy the machine is, and nothing else. The examples are the same in every
# run, so a change causes each new failure. `make fuzz` tries new ones.
settings.register_profile("liftbridge", deadline=None, derandomize=True)
# For `make test-fast`: of tests that do not say how many examples they need.
settings.register_profile("fast", deadline=None, derandomize=True, max_examples=25)
settings.load_profile("liftbridge")

# Whoever starts the tests in the background or with nohup has these ignored, and every program that a test
# starts and interrupts would inherit that.
signal.signal(signal.SIGINT, signal.default_int_handler)
signal.signal(signal.SIGHUP, signal.SIG_DFL)

Server.under_pytest = True

STARTS_PROCESSES = (Server, harness.Nats, EmbeddedNats, subprocess)
TESTS = str(Path(__file__).parent)
# What was found to start no process, by id, so that helpers of many tests are looked through once.
HARMLESS = {}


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
    run inside Trio, unless a policy is set. Playwright fails on such a loop and leaves Trio running.
    """
    if "trio_asyncio" in sys.modules:
        asyncio.set_event_loop_policy(asyncio.DefaultEventLoopPolicy())


def pytest_collection_modifyitems(config, items):
    """Mark each test that starts servers or other processes as `server`: what it uses tells.

    With `--dist loadgroup` those of a file stay together, as they share servers; all others go to whichever
    worker is free.
    """
    items.sort(key=lambda item: item.path)  # all workers need the same order
    grouped = getattr(config.option, "loadgroup", False)
    for item in items:
        fixtures = [found[-1].func for found in item._fixtureinfo.name2fixturedefs.values()]
        if any(map(starts_processes, [item.obj, *fixtures])):
            item.add_marker("server")
            if grouped:
                item.add_marker(pytest.mark.xdist_group(item.path.stem))


@functools.cache
def starts_processes(used):
    """Whether a function, a class or a module of the tests uses something that starts a process."""
    waiting, seen = [used], {}
    while waiting:
        each = waiting.pop()
        each = getattr(each, "__func__", getattr(each, "__wrapped__", each))
        if any(each is one for one in STARTS_PROCESSES):
            return True
        if id(each) not in seen and id(each) not in HARMLESS:
            seen[id(each)] = each
            waiting += uses(each)
    HARMLESS.update(seen)
    return False


def uses(used):
    """The objects of the tests that a function or class refers to."""
    if isinstance(used, type) and is_ours(used):
        return [*used.__bases__, *vars(used).values()]
    if isinstance(used, property):
        return [used.fget]
    if not isinstance(used, types.FunctionType) or not is_ours(used):
        return []
    names = names_in(used.__code__)
    found = [used.__globals__[name] for name in names if name in used.__globals__]
    modules = [each for each in found if isinstance(each, types.ModuleType) and is_ours(each)]
    return found + [getattr(module, name) for module in modules for name in names if hasattr(module, name)]


def is_ours(used):
    """Whether something is defined by the tests."""
    module = used if isinstance(used, types.ModuleType) else sys.modules.get(used.__module__)
    return (getattr(module, "__file__", None) or "").startswith(TESTS)


@functools.cache
def names_in(code):
    """The names that code refers to, with the functions in it."""
    inner = [each for each in code.co_consts if isinstance(each, types.CodeType)]
    return frozenset(code.co_names).union(*map(names_in, inner))


# Of a class, which a function outside one is for itself: Hypothesis refuses those of a function.
@pytest.fixture(scope="class")
def unsynced():
    """Nothing waits for the disk: for tests that open hundreds of journals, where no power is lost."""
    with pytest.MonkeyPatch.context() as patch:
        for name in ("fsync", "fdatasync"):
            patch.setattr(os, name, lambda descriptor: None, raising=False)
        yield


@pytest.fixture
def server(tmp_path):
    """A server with an embedded NATS server and nothing in it."""
    with Server(tmp_path / "server") as running:
        yield running


@pytest.fixture
def api(server):
    """grpcio stubs to `server`."""
    return server.api()
