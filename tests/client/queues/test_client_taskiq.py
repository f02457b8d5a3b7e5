"""The broker for taskiq, with taskiq's own receiver: tasks that it abandons, skips or never confirms."""

import asyncio

import pytest
from calls import TIMEOUT, fresh
from client_support import in_thread, run
from queue_support import counted

from liftbridge.client._queues import outcomes

taskiq = pytest.importorskip("taskiq")

from taskiq.receiver import Receiver  # noqa: E402

from liftbridge.client.taskiq import LiftbridgeBroker  # noqa: E402

pytestmark = pytest.mark.quick

TASK_TIMEOUT = 900


@pytest.fixture(scope="module")
def server(tmp_path_factory, deployment):
    with deployment(tmp_path_factory.mktemp("taskiq"), {"cursors.stream.partitions": 1}) as running:
        yield running


@pytest.fixture
def time_out(monkeypatch):
    """A function that makes the timer of `TASK_TIMEOUT` expire for the task that calls it."""
    call_later = asyncio.BaseEventLoop.call_later
    timers = {}

    def recording(loop, delay, *call, **options):
        timer = call_later(loop, delay, *call, **options)
        if delay == TASK_TIMEOUT:
            timers[asyncio.current_task()] = timer, call
        return timer

    def expire():
        timer, call = timers[asyncio.current_task()]
        assert not timer.cancelled()
        timer.cancel()
        asyncio.get_running_loop().call_soon(*call)

    monkeypatch.setattr(asyncio.BaseEventLoop, "call_later", recording)
    monkeypatch.setattr(outcomes, "CLEANUP_SECONDS", TIMEOUT)  # a slow cleanup is not interrupted
    return expire


def receive(broker, send, meanwhile):
    """Send tasks, and run a worker while a function of the test blocks."""

    async def scenario():
        await broker.startup()
        finish = asyncio.Event()
        receiver = Receiver(broker, max_async_tasks=10, run_startup=False, wait_tasks_timeout=0)
        listening = asyncio.create_task(receiver.listen(finish))
        try:
            await send()
            await in_thread(meanwhile)
        finally:
            finish.set()
            await listening
            await broker.shutdown()

    run("asyncio", scenario)


class Failing(taskiq.TaskiqMiddleware):
    def pre_execute(self, message):
        if message.args == ["before"]:
            raise ConnectionError("before")
        return message

    def post_execute(self, message, result):
        if message.args == ["after"]:
            raise ConnectionError("after")


def test_task_that_taskiq_does_not_complete_fails_with_the_reason(server, plain, time_out):
    name, cleaned = fresh(), []
    broker = LiftbridgeBroker(server.address, stream=name, max_deliver=1, timeout=TASK_TIMEOUT)
    broker.add_middlewares(Failing())

    @broker.task(task_name="act")
    async def act(how):
        if how == "raises":
            raise ValueError("left to the middlewares")
        if how == "hangs":
            time_out()
            try:
                await asyncio.sleep(TIMEOUT)
            finally:
                await asyncio.sleep(0.01)
                cleaned.append(how)

    async def send():
        for how in ("succeeds", "raises", "before", "after", "hangs"):
            await act.kiq(how)
        await act.kicker().with_labels(ack_type="manual").kiq("unconfirmed")
        unknown = taskiq.TaskiqMessage(task_id="1", task_name="newer", labels={}, args=[], kwargs={})
        await broker.kick(broker.formatter.dumps(unknown))
        await in_thread(lambda: plain.publish(name, b"no JSON"))

    receive(broker, send, lambda: counted(plain, name, "taskiq", done=2, dead_letters=6))
    with plain.subscribe(f"{name}.dead", start="earliest", stop="latest") as letters:
        assert sorted(each.headers["Liftbridge-Dead-Reason"].decode()[:44] for each in letters) == [
            "ConnectionError: after",
            "ConnectionError: before",
            "JSONDecodeError: Expecting value: line 1 col",
            "LookupError: this worker has no task 'newer'",
            "RuntimeError: taskiq did not acknowledge the",
            "TimeoutError: the job took longer than 900 s",
        ]
    assert cleaned == ["hangs"]


def test_task_that_a_middleware_retries_after_its_timeout_is_not_also_delivered_again(
    server, plain, time_out
):
    name, runs = fresh(), []
    broker = LiftbridgeBroker(server.address, stream=name, timeout=TASK_TIMEOUT)
    broker.add_middlewares(taskiq.SimpleRetryMiddleware())

    @broker.task(task_name="slow", retry_on_error=True)
    async def slow():
        runs.append(None)
        if len(runs) == 1:
            time_out()
            await asyncio.sleep(TIMEOUT)

    receive(broker, slow.kiq, lambda: counted(plain, name, "taskiq", done=2))
    assert (len(runs), plain.cluster.queues(name)[0].redeliveries) == (2, 0)


def test_shutdown_gives_a_running_task_back(server, plain):
    name = fresh()
    broker = LiftbridgeBroker(server.address, stream=name, max_deliver=1)

    @broker.task(task_name="long")
    async def long():
        await asyncio.sleep(TIMEOUT)

    receive(broker, long.kiq, lambda: counted(plain, name, "taskiq", in_progress=1))
    counted(plain, name, "taskiq", waiting=1, dead=0, workers=())
