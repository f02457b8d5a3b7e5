"""Workers of both clients on one real server."""

import asyncio
import threading
from datetime import datetime, timedelta, timezone

import anyio
import pytest
from calls import TIMEOUT, fresh, until
from client_support import both_backends, in_thread, on_asyncio, on_trio, run, take
from cluster import Cluster
from queue_support import GROUP, counted, filled, with_jobs_in_each_state

import liftbridge.client as lc
from liftbridge.client import sync
from liftbridge.client._queues import leases

pytestmark = pytest.mark.quick


@pytest.fixture(scope="module")
def server(tmp_path_factory, deployment):
    with deployment(tmp_path_factory.mktemp("queues"), {"cursors.stream.partitions": 1}) as running:
        yield running


def working(backend, server, name, handler, meanwhile, options=None, **settings):
    """Run a worker while a function of the test blocks, then cancel it."""

    async def scenario():
        async with lc.connect(server.address, options=options) as client, anyio.create_task_group() as tasks:
            tasks.start_soon(lambda: client.work(name, handler, group=GROUP, **settings))
            found = await in_thread(meanwhile)
            tasks.cancel_scope.cancel()
        return found

    return run(backend, scenario)


def letters(plain, name):
    with plain.subscribe(f"{name}.dead", start="earliest", stop="latest") as messages:
        return list(messages)


@both_backends
def test_each_job_is_done_once_in_the_order_of_its_partition(server, plain, backend):
    name, seen = filled(plain, 900, partitions=3), []

    async def handler(job):
        seen.append((job.partition, job.offset))

    queue = working(backend, server, name, handler, lambda: counted(plain, name, done=900))
    assert sorted(seen, key=lambda each: each[0]) == [(p, o) for p in range(3) for o in range(300)]
    assert (queue.deliveries, queue.deliveries_per_job, len(queue.workers)) == (900, 1.0, 1)


@both_backends
def test_concurrency_is_used_and_kept(server, plain, backend):
    name = filled(plain, 30, partitions=3)

    async def handler(job):
        await anyio.sleep_forever()

    working(
        backend, server, name, handler, lambda: counted(plain, name, in_progress=7), concurrency=7, grace=0
    )
    assert counted(plain, name, workers=(), waiting=30).redeliveries == 0


@on_asyncio
def test_failing_job_comes_again_and_dies_with_its_reason(server, plain, backend, caplog):
    name, seen = filled(plain, 3), []

    async def handler(job):
        seen.append((job.value, job.delivery))
        if job.value == b"1":
            raise KeyError("to")
        if job.value == b"2":
            await job.reject("no address")

    def all_ended():
        counted(plain, name, done=1, dead_letters=2)

    working(backend, server, name, handler, all_ended, max_deliver=3, retry_delay=0.01)
    assert sorted(seen) == [(b"0", 1), (b"1", 1), (b"1", 2), (b"1", 3), (b"2", 1)]
    reasons = {each.value: each.headers["Liftbridge-Dead-Reason"] for each in letters(plain, name)}
    assert reasons == {b"1": b"KeyError: 'to'", b"2": b"no address"}
    assert f"job 1 of partition 0 of stream '{name}' has failed in delivery 3" in caplog.text


def test_cancelled_task_in_a_handler_is_a_failure_of_its_job(server, plain):
    name = filled(plain, 2)

    async def handler(job):
        if job.value == b"0":
            task = asyncio.ensure_future(asyncio.sleep(60))
            task.cancel()
            await task

    working("asyncio", server, name, handler, lambda: counted(plain, name, done=1, dead=1), max_deliver=1)


@on_trio
def test_own_loop_gives_each_job_one_result(server, plain, backend):
    name = filled(plain)

    async def scenario():
        async with lc.connect(server.address) as client, client.queue(name, group=GROUP) as jobs:
            ack = await client.publish(name, b"v", key=b"k", headers={"h": b"1"})
            job = await anext(jobs)
            assert (job.value, job.key, job.headers["h"], job.subject) == (b"v", b"k", b"1", name)
            assert (job.stream, job.offset, job.timestamp) == (name, 0, ack.reception_timestamp)
            with pytest.raises(TypeError, match="after="):
                await job.retry(5)
            await job.retry(after=0)
            again = await anext(jobs)
            await again.done()
            assert (await client.cluster.queues(name))[0].done == 1
            await again.done()
            with pytest.raises(ValueError, match="'done' already"):
                await again.reject()
            jobs.stop()
            return again.delivery, [job async for job in jobs]

    assert run(backend, scenario) == (2, [])


@pytest.mark.parametrize(
    ("error", "delivery"),
    [(KeyboardInterrupt, 1), (OSError, 2), (SystemExit, 2), (asyncio.CancelledError, 2)],
)
def test_exception_other_than_ctrl_c_counts_for_the_jobs_of_a_block(plain, error, delivery):
    name = filled(plain, 1)
    with pytest.raises(error), plain.queue(name, group=GROUP, retry_delay=0.01) as jobs:
        left = next(jobs)
        raise error
    with pytest.raises((lc.ClientClosedError, ValueError)):
        left.done()
    with plain.queue(name, group=GROUP) as jobs:
        assert next(jobs).delivery == delivery


@pytest.mark.parametrize(
    ("wrong", "error", "text"),
    [
        (datetime(2030, 1, 1), ValueError, "no time zone"),
        (datetime(9999, 1, 1, tzinfo=timezone.utc), ValueError, "2262"),
        (timedelta(days=4000), ValueError, "3650 days"),
        (60, TypeError, "timedelta"),
    ],
)
def test_wrong_delay_is_refused(plain, wrong, error, text):
    with pytest.raises(error, match=text):
        plain.publish("any", b"", deliver_at=wrong)


@pytest.mark.parametrize(
    "wrong",
    [
        {"concurrency": 0},
        {"timeout": 0},
        {"lease": 0.1},
        {"max_deliver": 0},
        {"grace": float("nan")},
        {"start": 3},
    ],
)
def test_wrong_setting_is_refused(plain, wrong):
    with pytest.raises(ValueError, match=next(iter(wrong))):
        plain.work("any", print, group=GROUP, **wrong)


def test_new_queue_may_leave_out_stored_messages(plain):
    name = filled(plain, 4, partitions=2)
    with plain.queue(name, group=GROUP, start="new") as jobs:
        plain.publish(name, b"new", partition=1)
        assert next(jobs).value == b"new"


@on_asyncio
def test_slow_job_after_fast_ones_leaves_the_rest_to_others(server, plain, backend):
    name, stuck = filled(plain, 400), threading.Event()

    async def handler(job):
        if job.offset == 200:
            stuck.set()
            await anyio.sleep_forever()

    def other_worker():
        assert stuck.wait(TIMEOUT)
        with plain.queue(name, group=GROUP) as jobs:
            return {(job.offset, job.delivery) for job in (next(jobs) for _ in range(199))}

    found = working(backend, server, name, handler, other_worker, grace=0)
    assert found == {(offset, 1) for offset in range(201, 400)}


@both_backends
def test_cancellation_lets_the_running_job_finish(server, plain, backend):
    name = filled(plain, 5)

    async def scenario():
        async def handler(job):
            tasks.cancel_scope.cancel()
            await anyio.sleep(0.2)

        async with lc.connect(server.address) as client, anyio.create_task_group() as tasks:
            await client.work(name, handler, group=GROUP)

    run(backend, scenario)
    (queue,) = plain.cluster.queues(name)
    assert (queue.done, queue.waiting, queue.in_progress, queue.workers) == (1, 4, 0, ())


def test_cancel_of_an_asyncio_task_lets_the_running_job_finish(server, plain):
    name = filled(plain, 5)

    async def scenario():
        async def handler(job):
            task.cancel()
            await asyncio.sleep(0.2)

        async with lc.connect(server.address) as client:
            task = asyncio.ensure_future(client.work(name, handler, group=GROUP))
            await asyncio.wait([task])
            assert task.cancelled()

    run("asyncio", scenario)
    assert plain.cluster.queues(name)[0].done == 1


def test_added_partition_is_found(server, plain):
    name = filled(plain, 1)

    async def handler(job):
        pass

    def grow():
        counted(plain, name, done=1)
        plain.cluster.add_partitions(name, 2)
        plain.publish(name, b"", partition=1)
        counted(plain, name, done=2)

    working("trio", server, name, handler, grow, lc.Options(metadata_interval=0.1))


def test_purged_job_is_lost(plain):
    name = filled(plain, 1)
    with plain.queue(name, group=GROUP) as jobs:
        job = next(jobs)
        counted(plain, name, in_progress=1)
        assert plain.cluster.purge_queue(name, GROUP) == 1
        with pytest.raises(lc.JobLostError, match="purged"):
            job.done()
        assert job.lost


@pytest.mark.parametrize("deleted", ["stream", "queue"])
@pytest.mark.parametrize("concurrency", [1, 3])
def test_deletion_ends_the_worker(plain, deleted, concurrency):
    name = filled(plain, 1, partitions=2)

    def handler(job):
        if deleted == "stream":
            plain.delete_stream(name)
        else:
            plain.cluster.purge_queue(name, GROUP, "queue")

    with pytest.raises(lc.NotFoundError):
        plain.work(name, handler, group=GROUP, concurrency=concurrency)
    assert [queue for queue in plain.cluster.queues() if queue.stream == name] == []


def test_dead_jobs_are_retried_and_purged(plain):
    name = with_jobs_in_each_state(plain)
    (partition,) = counted(plain, name).partitions
    assert [(job.offset, job.deliveries) for job in partition.open_jobs] == [(2, 1)]
    assert plain.cluster.retry_dead_jobs(name, GROUP) == lc.RetriedJobs(1, 0, 0)
    assert plain.cluster.purge_queue(name, GROUP, "dead") == 0
    assert plain.cluster.purge_queue(name, GROUP) == 4


@pytest.mark.parametrize("concurrency", [1, 4])
def test_synchronous_handlers_run_in_the_caller_or_in_threads(plain, concurrency):
    name, threads, together = filled(plain, concurrency), set(), threading.Barrier(concurrency)

    def handler(job):
        threads.add(threading.current_thread())
        together.wait(TIMEOUT)
        raise SystemExit(3)

    with pytest.raises(SystemExit):
        plain.work(name, handler, group=GROUP, concurrency=concurrency, retry_delay=60)
    assert (len(threads), threading.current_thread() in threads) == (concurrency, concurrency == 1)
    counted(plain, name, delayed=concurrency)


def test_short_synchronous_jobs_each_get_their_own_result(server, plain):
    """The handler's thread starts most of them without the event loop."""
    name, seen = filled(plain, 600, partitions=2), []

    def handler(job):
        seen.append((job.partition, job.offset))
        if job.offset % 100 == 40:
            job.reject()
        elif job.offset % 100 == 80:
            raise ValueError(job.offset)
        if len(seen) == 600:
            client.close()

    with sync.connect(server.address) as client:
        client.work(name, handler, group=GROUP, max_deliver=1)
    counted(plain, name, done=588, dead=12)
    assert sorted(seen) == [(p, o) for p in range(2) for o in range(300)]


def test_synchronous_client_confirms_no_job_of_an_async_handler(plain):
    name = filled(plain, 1)

    async def handler(job):
        pass

    for wrong in (handler, lambda job: handler(job)):
        with pytest.raises(TypeError, match="`async`"):
            plain.work(name, wrong, group=GROUP)
    counted(plain, name, waiting=1, done=0)


def test_missing_stream_and_wrong_group_are_errors(plain):
    with pytest.raises(lc.NotFoundError, match="no stream"):
        plain.work(fresh(), print, group=GROUP)
    with pytest.raises(lc.InvalidArgumentError, match="group"):
        plain.work(filled(plain), print, group="")


@both_backends
def test_cancelled_wait_loses_no_job(server, plain, backend):
    name = filled(plain, 50)

    async def scenario():
        async with lc.connect(server.address) as client, client.queue(name, group=GROUP) as jobs:
            got, seconds = [], 0.0
            while len(got) < 50:
                with anyio.move_on_after(seconds) as waiting:
                    got += await take(jobs, 1)
                seconds = 2 * seconds + 0.0001 if waiting.cancelled_caught else 0.0
            return sorted((job.offset, job.delivery) for job in got)

    assert run(backend, scenario) == [(offset, 1) for offset in range(50)]


def test_server_without_queues_says_so():
    with Cluster() as original, sync.connect(*original.addresses) as client:
        for call in (lambda: client.work("s", print, group=GROUP), client.cluster.queues):
            with pytest.raises(lc.UnsupportedError, match="update the server"):
                call()


@pytest.mark.parametrize("concurrency", [1, 2])
def test_handler_closes_its_client_and_its_job_is_done(server, plain, concurrency):
    name, client = filled(plain, 1), sync.connect(server.address)
    client.work(name, lambda job: client.close(), group=GROUP, concurrency=concurrency)
    with pytest.raises(lc.ClientClosedError):
        client.metadata()
    (queue,) = plain.cluster.queues(name)
    assert (queue.done, queue.deliveries) == (1, 1)


def test_handler_that_blocks_the_event_loop_is_reported_once(server, plain, caplog, monkeypatch):
    def reports():
        return [each for each in caplog.messages if "has been running for" in each]

    async def handler(job):
        until(reports)
        finished.set()

    monkeypatch.setattr(leases, "_SLOW_JOB_SECONDS", 0.0)
    name, finished = filled(plain, 1), threading.Event()
    assert working("asyncio", server, name, handler, lambda: finished.wait(TIMEOUT))
    (report,) = reports()
    assert report.startswith("job 0 of")
    assert name in report
