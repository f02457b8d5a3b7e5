"""The synchronous client: the same API as the async one, and the end of calls, threads and processes."""

from __future__ import annotations

import asyncio
import gc
import inspect
import os
import re
import signal
import socket
import subprocess
import sys
import threading
import time
import weakref
from concurrent.futures import ThreadPoolExecutor

import pytest
from calls import TIMEOUT, fresh, until
from client_support import both_backends, run

import liftbridge.client as lc
from liftbridge.client import sync
from liftbridge.client._sync import loop as sync_loop

pytestmark = pytest.mark.quick

CLASSES = ["Client", "Cluster", "Publisher", "PublishFuture", "Subscription", "Consumer", "Queue", "Job"]
# What the client's own tasks and the command line call.
INTERNAL = {
    "Client": {"partition_watch"},
    "Publisher": {"run", "close"},
    "Consumer": {"leave"},
    "Subscription": {"begin"},
}
# What `await` and `async with` do otherwise.
ADDED = {"Client": {"close"}, "PublishFuture": {"result"}}


@pytest.fixture(scope="module")
def server(tmp_path_factory, deployment):
    with deployment(
        tmp_path_factory.mktemp("server") / "server", {"cursors.stream.partitions": 1}
    ) as running:
        yield running


@pytest.fixture
def client(server):
    with sync.connect(server.address) as connected:
        yield connected


def public(kind):
    """The public methods and properties of a class, and None for each attribute."""
    attributes = (
        []
        if "__slots__" in vars(kind)
        else re.findall(r"self\.([a-z]\w*)\b.* = ", inspect.getsource(kind.__init__))
    )
    return dict.fromkeys(attributes) | {
        name: value
        for name, value in inspect.getmembers(kind)
        if not name.startswith("_") and (inspect.isfunction(value) or isinstance(value, property))
    }


def parameters(function):
    return [str(each) for each in inspect.signature(function).parameters.values()]


# The same surface.


def test_both_clients_have_the_same_names():
    assert set(sync.__all__) == set(lc.__all__), "add the name to src/liftbridge/client/_shared_names.py"
    ours = {name for name in lc.__all__ if getattr(sync, name) is not getattr(lc, name)}
    assert ours == {"connect", *CLASSES}


@pytest.mark.parametrize("name", CLASSES)
def test_classes_have_the_same_methods(name):
    expected, found = public(getattr(lc, name)), public(getattr(sync, name))
    wanted = expected.keys() - INTERNAL.get(name, set()) | ADDED.get(name, set())
    assert found.keys() == wanted, "add the method to src/liftbridge/client/_sync/client.py"
    for method in found.keys() & expected.keys():
        if expected[method] is None:
            continue
        if inspect.isfunction(found[method]):
            assert parameters(found[method]) == parameters(expected[method]), method
            assert not inspect.iscoroutinefunction(found[method])
            assert "async" not in found[method].__doc__
        else:
            annotations = [
                inspect.signature(each[method].fget).return_annotation for each in (found, expected)
            ]
            assert annotations[0] == annotations[1], method


def test_connect_has_the_same_parameters():
    assert parameters(sync.connect) == parameters(lc.connect)


# The same work.


def test_messages_are_published_and_read(client):
    name = fresh()
    client.create_stream(name, partitions=2)
    assert client.publish(name, b"one", key=b"k", partition=0).offset == 0
    with client.publisher(name) as publisher:
        futures = publisher.send_batch([b"two", sync.Outgoing(b"other", partition=1)])
        last = publisher.send(b"three")
        assert [future.result().partition for future in futures] == [0, 1]
    assert last.done and last.error is None and last.result().offset == 2
    with client.subscribe(name, 0, start="earliest", stop="latest") as messages:
        assert [message.value for message in messages] == [b"one", b"two", b"three"]
    with client.subscribe(name, 1, start="earliest") as messages:
        assert [message.value for message in messages.batch()] == [b"other"]
        assert messages.live and messages.faults == 0
        messages.close()
        assert list(messages) == []


def test_group_continues_at_its_checkpoint(client):
    name = fresh()
    client.create_stream(name)
    with client.publisher(name) as publisher:
        publisher.send_batch([b"%d" % number for number in range(10)])
    values = []
    for count in (3, 7):
        with client.consumer(f"{name}-group", streams=[name], start="earliest") as messages:
            for message in messages:
                values.append(int(message.value))
                if len(values) >= count:
                    messages.checkpoint()
                    break
            assert messages.assignments == {name: (0,)}
            assert messages.group == f"{name}-group"
    # The last message before a break is not handled.
    assert values == [0, 1, 2, 2, 3, 4, 5]


@pytest.mark.direct_only
def test_cluster_calls_are_available(client, server):
    assert [broker.id for broker in client.cluster.status().brokers] == [server.server_id]


def test_errors_are_those_of_the_async_client(client):
    with pytest.raises(sync.NotFoundError):
        client.publish(fresh(), b"")
    with pytest.raises(ValueError, match="start must be"):
        client.subscribe("any", start="begin")
    with pytest.raises(lc.NotFoundError), client.subscribe(fresh()):
        pass
    with pytest.raises(TypeError):
        client.publish()
    with pytest.raises(sync.ClientClosedError, match="inside its `with` block"):
        next(client.subscribe("any"))


def test_publisher_error_is_raised_at_block_exit(client):
    name = fresh()
    client.create_stream(name, optimistic_concurrency_control=True)
    with pytest.raises(sync.IncorrectOffsetError), client.publisher(name) as publisher:
        publisher.send(b"", expected_offset=7)
    with pytest.raises(ZeroDivisionError), client.publisher(name) as publisher:
        future = publisher.send(b"")
        raise ZeroDivisionError
    assert future.done


def test_partitioner_cannot_call_the_client(client):
    name = fresh()
    client.create_stream(name)
    with pytest.raises(RuntimeError, match="partitioners"):
        client.publish(name, b"", partitioner=lambda *_: client.fetch_cursor("any", name))


def test_send_does_not_wait_for_the_thread_of_the_client(client):
    """Otherwise each message would be a request of its own."""
    client.create_stream(name := fresh())
    released = threading.Event()
    with client.publisher(name, max_in_flight=100) as publisher:
        client._loop.call_soon(released.wait)
        try:
            futures = [publisher.send(b"%d" % number) for number in range(100)]
            assert publisher.outstanding == 100 and not futures[0].done
        finally:
            released.set()
    assert [future.result().offset for future in futures] == list(range(100))


def test_threads_share_a_publisher_within_its_limit_and_keep_their_order(client):
    client.create_stream(name := fresh(), partitions=3)
    keys, count = [b"a", b"b", b"c", b"d"], 500

    def partitioner(stream, key, value, partitions):
        if value == b"7":
            client.stream(stream)  # while the client's thread takes earlier messages
        return key[0] % partitions

    def send_all(key):
        for number in range(count):
            if number % 50 == 9:
                publisher.send_batch([lc.Outgoing(b"%d" % number, key, {"from": key})])
            else:
                publisher.send(b"%d" % number, key=key, headers={"from": key})
            assert publisher._original._outbox.outstanding <= 20

    with client.publisher(name, partitioner=partitioner, max_in_flight=20) as publisher:
        with ThreadPoolExecutor(len(keys)) as threads:
            list(threads.map(send_all, keys))
    with client.subscribe(name, start="earliest", stop="latest") as messages:
        stored = [(each.key, each.headers["from"], int(each.value)) for each in messages]
    for key in keys:
        assert [each for each in stored if each[0] == key] == [(key, key, number) for number in range(count)]


def test_batch_that_waits_for_room_does_not_lock_other_threads_out(client):
    """They wait for the client's thread instead, where the timeout of a worker can stop them."""
    client.create_stream(name := fresh())
    released, waiting = threading.Event(), client._loop._worker.calls
    with client.publisher(name, max_in_flight=1) as publisher, ThreadPoolExecutor(2) as threads:
        client._loop.call_soon(released.wait)
        try:
            batch = threads.submit(publisher.send_batch, [b"one", b"two"])
            until(lambda: len(waiting) == 1)
            single = threads.submit(publisher.send, b"three")
            until(lambda: len(waiting) == 2)
        finally:
            released.set()
    assert sorted(each.result().offset for each in (*batch.result(), single.result())) == [0, 1, 2]


def test_signal_handler_can_flush_while_its_thread_sends(client, monkeypatch):
    client.create_stream(name := fresh())
    with client.publisher(name) as publisher:
        call_soon = client._loop.call_soon

        def interrupted(function):
            call_soon(function)
            publisher.flush()

        monkeypatch.setattr(client._loop, "call_soon", interrupted)
        assert publisher.send(b"one").done


# Loops, threads, Ctrl-C.


@both_backends
@pytest.mark.direct_only
def test_client_works_inside_a_running_event_loop(server, backend):
    """Notebooks run cells in an event loop."""

    async def cell():
        with sync.connect(server.address) as client:
            return client.metadata().brokers

    assert list(run(backend, cell)) == [server.server_id]


def interrupt(client):
    """Press Ctrl-C as soon as the main thread waits for the client."""

    def press():
        # A call is listed before the main thread has submitted it.
        while not any(call._task for call in client._loop._worker.calls.copy()):
            time.sleep(0.001)
        signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)

    threading.Thread(target=press).start()


def test_ctrl_c_interrupts_a_read_without_losing_messages(client):
    name = fresh()
    client.create_stream(name)
    with client.subscribe(name, start="earliest") as messages:
        for number in range(5):
            interrupt(client)
            with pytest.raises(KeyboardInterrupt):
                next(messages)
            client.publish(name, b"%d" % number)
            assert next(messages).value == b"%d" % number
    assert not client._loop._worker.calls


def test_task_of_a_call_is_not_freed_in_the_callers_thread():
    """Its weakref callbacks would run there, and Python would discard a KeyboardInterrupt in them."""
    threads = []

    async def watch_own_task():
        weakref.finalize(asyncio.current_task(), lambda: threads.append(threading.current_thread()))

    loop = sync_loop.BackgroundEventLoop()
    try:
        for _ in range(20):
            loop.run(watch_own_task)
    finally:
        loop.stop()
    assert len(threads) == 20
    assert threading.current_thread() not in threads


def test_ctrl_c_at_any_step_of_a_call_raises_keyboard_interrupt():
    """Python runs signal handlers when a function begins and when a built-in one has returned."""

    def interrupt(frame, event, argument):
        nonlocal steps_left
        if event in ("call", "c_return") and (steps_left := steps_left - 1) == 0:
            raise KeyboardInterrupt

    loop = sync_loop.BackgroundEventLoop()
    gc.disable()  # Python discards an exception in a finalizer
    try:
        for step in range(1, 50):
            steps_left, is_interrupted = step, False
            try:
                sys.setprofile(interrupt)
                loop.run(asyncio.sleep, 0.002)
                sys.setprofile(None)
            except KeyboardInterrupt:
                is_interrupted = True
            assert is_interrupted == (steps_left == 0), step
    finally:
        sys.setprofile(None)
        gc.enable()
        loop.stop()


def test_garbage_collected_client_ends_its_thread(server):
    before = set(threading.enumerate())  # idle threads of earlier tests may end meanwhile
    client = sync.connect(server.address)
    (thread,) = {client._loop._worker.thread}
    assert set(threading.enumerate()) - before == {thread}
    messages = client.subscribe("any")
    del client
    gc.collect()
    assert thread.is_alive()  # the subscription needs it
    del messages
    gc.collect()
    thread.join(TIMEOUT)
    assert not thread.is_alive()


def test_closed_client_raises_client_closed_error(server):
    client = sync.connect(server.address)
    client.close()
    client.close()
    with pytest.raises(sync.ClientClosedError, match="closed"):
        client.metadata()


def test_close_ends_calls_of_other_threads(client):
    name = fresh()
    client.create_stream(name)
    errors = []

    def read():
        with client.subscribe(name) as messages:
            reading.set()
            try:
                next(messages)
            except sync.ClientClosedError as error:
                errors.append(error)

    reading = threading.Event()
    thread = threading.Thread(target=read)
    thread.start()
    assert reading.wait(TIMEOUT)
    client.close()
    thread.join(TIMEOUT)
    assert len(errors) == 1


def test_failed_connection_leaves_no_thread():
    before = set(threading.enumerate())  # idle threads of earlier tests may end meanwhile
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))  # and does not listen
        with pytest.raises(sync.UnavailableError):
            sync.connect(f"127.0.0.1:{silent.getsockname()[1]}", fail_fast=True)
    assert set(threading.enumerate()) <= before
    assert not sync_loop._workers


# Ends of processes.

LEFT_OPEN = """
import sys
from liftbridge.client.sync import connect
client = connect(sys.argv[1])
client.create_stream(sys.argv[2])
consumer = client.consumer("left-open", "me", streams=[sys.argv[2]])
consumer.__enter__()
print("end")
"""

FORKS = """
import os, sys, warnings
from liftbridge.client.sync import ClientClosedError, connect
# Since Python 3.12. Forking beside the client's thread is the point of this program.
warnings.filterwarnings("ignore", "This process .* is multi-threaded", DeprecationWarning)
with connect(sys.argv[1]) as client:
    with client.subscribe(sys.argv[2]) as messages:
        child = os.fork()
        if not child:
            try:
                client.metadata()
            except ClientClosedError as error:
                print(error, flush=True)
            with connect(sys.argv[1]) as own:
                own.publish(sys.argv[2], b"from the child")
            sys.exit(7)
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 7
        print(next(messages).value)
"""


def run_program(script, *arguments):
    """Run a program to its end; returns its lines."""
    done = subprocess.run(
        [sys.executable, "-c", script, *arguments],
        capture_output=True,
        text=True,
        timeout=TIMEOUT,
        env=os.environ,
    )
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout.splitlines()


def test_program_with_an_open_client_exits(server, client):
    name = fresh()
    assert run_program(LEFT_OPEN, server.address, name) == ["end"]
    # It has left its group: who has the same name can join at once.
    with client.consumer("left-open", "me", streams=[name]):
        pass


def test_client_used_after_fork_raises_an_error(server, client):
    name = fresh()
    client.create_stream(name)
    error, value = run_program(FORKS, server.address, name)
    assert "connect again" in error
    assert value == "b'from the child'"


GREENLETS = """
import gevent.monkey
gevent.monkey.patch_all()
import sys
from threading import Thread
from liftbridge.client.sync import connect

address, name = sys.argv[1:]

def request(number):
    with connect(address) as client:
        client.publish(name, b"%d" % number)

with connect(address) as client, client.subscribe(name) as messages:
    requests = [Thread(target=request, args=(number,)) for number in range(8)]
    for each in requests:
        each.start()
    print(sorted(int(next(messages).value) for _ in requests) == list(range(8)))
    for each in requests:
        each.join()
    print(client.partition(name).newest_offset)
# The loop of the others has ended. These begin and end theirs at the same time.
requests = [Thread(target=request, args=(number,)) for number in range(8)]
for each in requests:
    each.start()
for each in requests:
    each.join()
with connect(address) as client:
    print(client.partition(name).newest_offset)
"""


@pytest.mark.slow
def test_greenlets_use_clients_at_the_same_time(server, client):
    pytest.importorskip("gevent")
    client.create_stream(name := fresh())
    assert run_program(GREENLETS, server.address, name) == ["True", "7", "15"]
