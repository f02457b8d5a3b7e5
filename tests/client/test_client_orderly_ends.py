"""An orderly end of a program stores the work of its publishers, members and workers, or fails visibly."""

from __future__ import annotations

import sys
import textwrap
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext

import anyio
import pytest
from calls import fresh, until
from client_support import both_backends, run, set_options
from forked_programs import program
from harness import Server
from queue_support import GROUP, filled

import liftbridge.client as lc
from liftbridge.client import sync
from liftbridge.client._util.endings import is_orderly

COUNT = 1000
SHORT_TIMEOUTS = {"timeout": 0.3, "retry_timeout": 0.3}


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with Server(tmp_path_factory.mktemp("server") / "server", {"cursors.stream.partitions": 1}) as running:
        yield running


@pytest.fixture
def stream(plain):
    plain.create_stream(name := fresh())
    return name


def stored(plain, stream):
    return plain.partition(stream).newest_offset + 1


def next_offset_of_group(plain, stream):
    with plain.consumer(stream, streams=[stream], start="earliest") as messages:
        return next(messages).offset


def next_job(plain, stream):
    with plain.queue(stream, group=GROUP) as jobs:
        job = next(jobs)
        return job.offset, job.delivery


@pytest.mark.parametrize("error", [None, SystemExit(), SystemExit(0), GeneratorExit()], ids=repr)
def test_ends_that_report_no_failure_are_orderly(error):
    assert is_orderly(error)


@pytest.mark.parametrize("error", [SystemExit(1), SystemExit("no"), KeyboardInterrupt(), OSError()], ids=repr)
def test_failures_and_ctrl_c_are_not_orderly(error):
    assert not is_orderly(error)


# Publishers.


@both_backends
def test_exit_inside_a_publisher_stores_its_messages(server, plain, stream, backend):
    async def scenario():
        with pytest.raises(SystemExit):
            async with lc.connect(server.address) as client, client.publisher(stream) as publisher:
                await publisher.send_batch([b"row"] * COUNT)
                sys.exit(0)

    run(backend, scenario)
    assert stored(plain, stream) == COUNT


@both_backends
def test_exit_with_a_failure_status_abandons_the_messages(server, stream, backend):
    async def scenario():
        with pytest.raises(SystemExit):
            async with lc.connect(server.address) as client, client.publisher(stream) as publisher:
                future = await publisher.send(b"row")
                sys.exit(1)
        assert isinstance(future.error, lc.UnknownOutcomeError)

    run(backend, scenario)


@both_backends
def test_cancellation_abandons_the_messages(server, stream, backend):
    async def scenario():
        async with lc.connect(server.address) as client:
            with anyio.CancelScope() as scope:
                async with client.publisher(stream) as publisher:
                    future = await publisher.send(b"row")
                    scope.cancel()
                    await anyio.sleep_forever()
        assert isinstance(future.error, lc.UnknownOutcomeError)

    run(backend, scenario)


@both_backends
def test_leaving_the_client_stores_the_messages_of_an_open_publisher(server, plain, stream, backend):
    async def scenario():
        async with lc.connect(server.address) as client:
            block = client.publisher(stream)
            publisher = await block.__aenter__()
            await publisher.send_batch([b"row"] * COUNT)
        await block.__aexit__(None, None, None)

    run(backend, scenario)
    assert stored(plain, stream) == COUNT


def test_exit_inside_a_synchronous_publisher_stores_its_messages(plain, stream):
    with pytest.raises(SystemExit), plain.publisher(stream) as publisher:
        futures = publisher.send_batch([b"row"] * COUNT)
        sys.exit(0)
    assert futures[-1].result().offset == COUNT - 1


@pytest.mark.parametrize("policy", [lc.AckPolicy.LEADER, lc.AckPolicy.NONE])
def test_close_stores_the_messages_of_an_open_publisher(server, plain, stream, policy):
    client = sync.connect(server.address)
    with client.publisher(stream, ack_policy=policy) as publisher:
        publisher.send_batch([b"row"] * COUNT)
        client.close()
    with plain.subscribe(stream, start=COUNT - 1) as messages:
        assert next(messages).offset == COUNT - 1


def test_close_raises_the_error_of_an_open_publisher(server, plain):
    plain.create_stream(name := fresh(), optimistic_concurrency_control=True)
    client = sync.connect(server.address)
    block = client.publisher(name)
    block.__enter__().send(b"row", expected_offset=7)
    with pytest.raises(lc.IncorrectOffsetError):
        client.close()
    client.close()


# Members and workers.


def test_close_stores_the_positions_of_an_open_member(server, plain):
    name = filled(plain, 5)
    client = sync.connect(server.address)
    with client.consumer(name, streams=[name], start="earliest", checkpoint_interval=0) as messages:
        assert [next(messages).offset for _ in range(3)] == [0, 1, 2]
        client.close()
    assert next_offset_of_group(plain, name) == 2


def test_close_releases_the_job_of_an_open_worker(server, plain):
    name = filled(plain, 1)
    client = sync.connect(server.address)
    with client.queue(name, group=GROUP) as jobs:
        next(jobs)
        client.close()
    assert next_job(plain, name) == (0, 1)


def test_member_that_cannot_store_its_positions_raises_an_error(relay, plain):
    name = filled(plain, 5)
    options = lc.Options()
    with sync.connect(relay.address, options=options) as client, pytest.raises(lc.RpcError):
        with client.consumer(name, streams=[name], start="earliest", checkpoint_interval=0) as messages:
            next(messages), next(messages)
            set_options(options, **SHORT_TIMEOUTS)
            relay.cut(refuse=True)


# Whole programs. Each one prints "ready", and begins its last work when it has read a line.

START = f"""
import asyncio, os, signal, sys, time
import anyio, trio
import liftbridge.client as lc
from liftbridge.client import sync

address, stream = sys.argv[1:]
options = lc.Options()
lc.interrupt_on_sigterm()

def wait_for_test():
    print("ready", flush=True)
    if input() == "servers are down":
        vars(options).update({SHORT_TIMEOUTS})
"""
ASYNCHRONOUS = f"""
async def main():
    async with lc.connect(address, options=options) as client, client.publisher(stream) as publisher:
        wait_for_test()
        await publisher.send_batch([b"row"] * {COUNT})
        {{end}}
        await anyio.sleep_forever()
try:
    {{run}}
except KeyboardInterrupt:
    pass
"""
SYNCHRONOUS = f"""
try:
    with sync.connect(address, options=options) as client, client.publisher(stream) as publisher:
        wait_for_test()
        publisher.send_batch([b"row"] * {COUNT})
        {{end}}
except KeyboardInterrupt:
    pass
"""
NEVER_CLOSED = f"""
client = sync.connect(address, options=options)
publisher = client.publisher(stream).__enter__()
wait_for_test()
publisher.send_batch([b"row"] * {COUNT})
"""
FORKED_CHILD = f"""
import multiprocessing
test_input = os.dup(0)

def main():
    global client, publisher
    sys.stdin = open(test_input)  # multiprocessing has closed the original
{textwrap.indent(NEVER_CLOSED, "    ")}
child = multiprocessing.get_context("fork").Process(target=main)
child.start()
child.join()
sys.exit(child.exitcode)
"""
SIGTERM = "signal.raise_signal(signal.SIGTERM)"
PUBLISHERS = {
    "asyncio-exit": ASYNCHRONOUS.format(end="sys.exit(0)", run="asyncio.run(main())"),
    "asyncio-sigterm": ASYNCHRONOUS.format(end=SIGTERM, run="asyncio.run(main())"),
    "trio-sigterm": ASYNCHRONOUS.format(end=SIGTERM, run="trio.run(main)"),
    "synchronous-sigterm": SYNCHRONOUS.format(end=SIGTERM),
    "interpreter-ends": NEVER_CLOSED,
    "garbage-collected": f"def main():{textwrap.indent(NEVER_CLOSED, '    ')}main()",
    "forked-child": FORKED_CHILD,
}
OPEN_MEMBER = """
client = sync.connect(address, options=options)
messages = client.consumer(stream, streams=[stream], start="earliest", checkpoint_interval=0).__enter__()
next(messages), next(messages), next(messages)
wait_for_test()
"""
OPEN_WORKER = f"""
client = sync.connect(address, options=options)
jobs = client.queue(stream, group={GROUP!r}).__enter__()
next(jobs)
wait_for_test()
"""
STOPPED_WORKER = f"""
def handle(job):
    wait_for_test()
    {SIGTERM}

signal.signal(signal.SIGTERM, signal.SIG_DFL)  # `work` handles the signal itself
with sync.connect(address, options=options) as client:
    client.work(stream, handle, group={GROUP!r})
"""
SENDS_AT_EXIT = """
import atexit
client = sync.connect(address)
publisher = client.publisher(stream).__enter__()
atexit.register(publisher.send, b"row")
atexit.register(wait_for_test)
"""
EXIT_IN_ANOTHER_TASK = """
async def leave():
    sys.exit(0)

async def main():
    async with lc.connect(address) as client, client.publisher(stream) as publisher:
        wait_for_test()
        await publisher.send(b"row")
        await asyncio.create_task(leave())
asyncio.run(main())
"""

# Python 3.10 has no handler for SIGINT in `asyncio.run`, and neither has this program.
MEMBER_IN_A_LOOP_THAT_ENDS = """
async def main():
    signal.signal(signal.SIGINT, signal.default_int_handler)
    async with lc.connect(address) as client:
        block = client.consumer(stream, streams=[stream], start="earliest", checkpoint_interval=0)
        async with block as member:
            await anext(member), await anext(member)
            wait_for_test()
            asyncio.get_running_loop().call_soon(signal.raise_signal, signal.SIGTERM)
            await anyio.sleep_forever()
try:
    asyncio.run(main())
except KeyboardInterrupt:
    pass
"""


def run_to_end(code, address, stream, *, cut=None):
    """Run a program. If `cut` is a relay, the servers become unreachable before the program's last work."""
    with program("-c", START + code, address, stream, forked=False) as running:
        assert running.stdout.readline() == "ready\n"
        if cut is not None:
            cut.cut(refuse=True)
        print("continue" if cut is None else "servers are down", file=running.stdin, flush=True)
        return running.finish()


def skip_if_asyncio_cancels_all_tasks(ending):
    if ending == "asyncio-sigterm" and sys.version_info < (3, 11):
        pytest.skip("before Python 3.11, a signal makes asyncio cancel the client's own tasks")


@pytest.mark.parametrize("ending", PUBLISHERS)
def test_program_stores_its_messages(server, plain, stream, ending):
    skip_if_asyncio_cancels_all_tasks(ending)
    done = run_to_end(PUBLISHERS[ending], server.address, stream)
    assert (done.status, done.err) == (0, "")
    assert stored(plain, stream) == COUNT


@pytest.mark.parametrize("ending", PUBLISHERS)
def test_program_that_cannot_store_its_messages_fails(relay, stream, ending):
    skip_if_asyncio_cancels_all_tasks(ending)
    done = run_to_end(PUBLISHERS[ending], relay.address, stream, cut=relay)
    assert done.status == (120 if ending in ("interpreter-ends", "garbage-collected", "forked-child") else 1)


def test_forked_child_that_crashes_and_loses_messages_shows_its_exception(relay, stream):
    code = FORKED_CHILD.replace("\nchild = ", "\n    raise KeyError('the cause')\nchild = ")
    done = run_to_end(code, relay.address, stream, cut=relay)
    assert done.status != 0
    assert "KeyError: 'the cause'" in done.err


def test_publisher_reconnects_to_a_host_name_while_the_interpreter_exits(relay, plain, stream):
    address = relay.address.replace("127.0.0.1", "localhost")
    with program("-c", START + SENDS_AT_EXIT, address, stream, forked=False) as running:
        assert running.stdout.readline() == "ready\n"
        relay.cut()
        print("continue", file=running.stdin, flush=True)
        assert running.finish().status == 0
    assert stored(plain, stream) == 1


def test_event_loop_that_ends_under_a_publisher_fails_the_program(server, stream):
    done = run_to_end(EXIT_IN_ANOTHER_TASK, server.address, stream)
    assert done.status == 120
    assert "the event loop ended" in done.err


def test_sigterm_that_ends_the_event_loop_under_a_member_fails_the_program(server, plain):
    done = run_to_end(MEMBER_IN_A_LOOP_THAT_ENDS, server.address, filled(plain, 5))
    assert done.status == 120
    assert "the event loop ended" in done.err


def test_end_of_the_interpreter_stores_the_positions_of_a_member(server, plain):
    name = filled(plain, 5)
    assert run_to_end(OPEN_MEMBER, server.address, name).status == 0
    assert next_offset_of_group(plain, name) == 2


def test_end_of_the_interpreter_fails_if_positions_are_not_stored(relay, plain):
    assert run_to_end(OPEN_MEMBER, relay.address, filled(plain, 5), cut=relay).status == 120


def test_end_of_the_interpreter_releases_the_job_of_a_worker(server, plain):
    name = filled(plain, 1)
    assert run_to_end(OPEN_WORKER, server.address, name).status == 0
    assert next_job(plain, name) == (0, 1)


def test_worker_that_cannot_store_its_last_result_fails(relay, plain):
    done = run_to_end(STOPPED_WORKER, relay.address, filled(plain, 1), cut=relay)
    assert done.status == 1
    assert "before the results of 1 jobs were stored" in done.err


def test_member_stores_no_position_when_a_publisher_fails_as_the_client_closes(server, plain, stream):
    plain.create_stream(output := fresh())
    plain.set_readonly(output)
    for value in b"first", b"second":
        plain.publish(stream, value)
    client = sync.connect(server.address)
    member = client.consumer(stream, "only", streams=[stream], start="earliest", checkpoint_interval=0)
    publisher = client.publisher(output)
    messages = member.__enter__()
    publisher.__enter__().send(next(messages).value)
    next(messages)
    with pytest.raises(lc.PartitionReadonlyError):
        client.close()
    with plain.consumer(stream, "only", streams=[stream], start="earliest") as messages:
        assert next(messages).offset == 0


@pytest.mark.parametrize("publisher_fails", [False, True])
def test_member_that_waits_while_the_client_closes_gets_an_error(server, plain, stream, publisher_fails):
    client = sync.connect(server.address)
    if publisher_fails:
        plain.set_readonly(output := filled(plain))
        publisher = client.publisher(output)
        publisher.__enter__().send(b"row")
    member = client.consumer(stream, streams=[stream])
    messages = member.__enter__()
    with ThreadPoolExecutor(1) as pool:
        batch = pool.submit(messages.batch)
        until(lambda: messages._original._inbox._program_waits)
        with pytest.raises(lc.PartitionReadonlyError) if publisher_fails else nullcontext():
            client.close()
        assert isinstance(batch.exception(), lc.ClientClosedError)
