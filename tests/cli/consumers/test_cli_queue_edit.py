"""`liftbridge queue edit`: an operator's settings hold against workers, and in each copy of the stream."""

import grpc
import pytest
from calls import create, fresh, publish
from cli_support import cli
from queue_calls import Worker, call, fail, filled, wait_figures

pytestmark = pytest.mark.quick


def edit(server, name, *flags, **options):
    return cli(server, "queue", "edit", name, "--group", "g", *flags, **options)


def retries(stubs, name):
    (queue,) = call(stubs, "DescribeQueues", stream=name).queues
    return queue.max_deliver, queue.retry_delay_ms, queue.max_retry_delay_ms


def test_settings_reach_a_running_worker_and_hold_against_later_ones(shared, stubs):
    name = filled(stubs, 1)
    with Worker(stubs, name, max_deliver=7) as worker:
        assert worker.offsets(1) == [0]
        done = edit(shared, name, "--max-deliver", "1", "--retry-delay", "1.5s")
        assert done.out.endswith("is changed\n    max-deliver 1\n    retry-delay 1s500ms\n")
        worker.settle(start=[0], retry=fail(0))
        wait_figures(stubs, name, dead=1)
    for asked in {}, {"max_deliver": 9, "retry_delay_ms": 20, "max_retry_delay_ms": 9000}:
        with Worker(stubs, name, **asked) as worker:
            assert worker.opened.max_deliver == 1
    assert retries(stubs, name) == (1, 1500, 9000)
    assert "is unchanged" in edit(shared, name, "--max-deliver", "1").out
    edit(shared, name, "--reset", "max-deliver")
    assert retries(stubs, name) == (9, 1500, 9000)
    edit(shared, name, "--retry-delay", "1h")
    assert retries(stubs, name) == (9, 3_600_000, 3_600_000)
    assert "would shorten it" in edit(shared, name, "--max-retry-delay", "1s", status=1).err


def test_settings_wait_for_the_first_worker_and_leave_the_start_to_it(shared, stubs):
    name = filled(stubs, 2)
    assert "has had no worker yet" in edit(shared, name, "--max-deliver", "2", "--ordered").err
    cli(shared, "cluster", "partitions", name, "2")
    for partition in 0, 1:
        with Worker(stubs, name, partition=partition, new_only=True) as worker:
            assert (worker.opened.max_deliver, worker.opened.ordered, worker.has_no_jobs()) == (2, True, True)


def test_order_is_turned_on_and_off(shared, stubs):
    name = create(stubs)
    with Worker(stubs, name, worker="w") as worker:
        edit(shared, name, "--ordered")
        for key in b"a", b"a", b"a", b"b":
            publish(stubs, name, b"job", key=key)
        assert worker.offsets(2) == [0, 3]
        worker.settle(done=[3])
        edit(shared, name, "--no-ordered")
        assert worker.status()[0] is grpc.StatusCode.UNAVAILABLE
    with pytest.raises(grpc.RpcError, match="turned off the order"):
        Worker(stubs, name, ordered=True)
    with Worker(stubs, name, worker="w") as worker:
        assert (sorted(worker.offsets(3)), worker.opened.ordered) == ([0, 1, 2], False)


def test_copy_of_a_stream_has_the_settings(shared, stubs):
    name, copy = filled(stubs, 1), fresh("copy")
    edit(shared, name, "--max-deliver", "3")
    cli(shared, "stream", "copy", name, copy)
    with Worker(stubs, copy, max_deliver=8) as worker:
        assert worker.opened.max_deliver == 3


def test_mistakes_are_refused(shared, stubs):
    name = create(stubs)
    assert "name a setting" in edit(shared, name, status=2).err
    assert "from 1ms to 7d" in edit(shared, name, "--retry-delay", "0s", status=2).err
    assert "set and reset" in edit(shared, name, "--ordered", "--reset", "ordered", status=1).err
    edit(shared, fresh("missing"), "--ordered", status=3)
