"""Workers as processes: signals, jobs that hang, and docs/guides/queues.md as it is written."""

import contextlib
import json
import re
import shlex
import signal
import subprocess
from pathlib import Path

import pytest
from forked_programs import program
from harness import run_command
from ports import free_port
from queue_support import counted, filled
from servers import until

PAGE = (Path(__file__).parents[3] / "docs" / "guides" / "queues.md").read_text(encoding="utf-8")
# A job prints its value, and lasts until the test closes its input.
WORKER = """
import sys
if sys.argv[3] == "gevent":
    from gevent import monkey
    monkey.patch_all()
import json, logging, multiprocessing, os, time, anyio, liftbridge.client as lc, liftbridge.client.sync
from liftbridge.client._queues import outcomes, supervisor
from liftbridge.util import sigterm
logging.basicConfig(level=logging.INFO, force=True)
address, name, style, given = sys.argv[1:]
settings = dict(group="g", grace=1, max_deliver=2, retry_delay=0.01) | json.loads(given)
outcomes.CLEANUP_SECONDS = settings.pop("cleanup", outcomes.CLEANUP_SECONDS)
now = [time.monotonic()]  # only a job that hangs advances this clock, so no other one exceeds its timeout
supervisor.monotonic = lambda: now[0]

def handler(job):
    if job.value == b"forks":
        fork = multiprocessing.get_context("fork")
        begun = fork.Event()
        child = fork.Process(target=lambda: (begun.set(), time.sleep(600)))
        child.start()
        begun.wait()
        child.terminate()
        child.join()
    if job.value == b"hangs":
        print("hangs", flush=True)
        now[0] = time.monotonic() + settings["timeout"]
        time.sleep(600)
    if job.value == b"waits":
        print("waits", flush=True)
        # Python would not handle a signal that arrives just before the main thread enters an endless call.
        while style == "1" and not sigterm.SIGTERM.received:
            time.sleep(0.01)
        os.read(0, 1)

async def in_thread(job):
    if job.value != b"waits":
        return handler(job)
    await anyio.to_thread.run_sync(handler, job, abandon_on_cancel=True)

async def main():
    async with lc.connect(address) as client:
        await client.work(name, in_thread, **settings)

if style in ("trio", "asyncio"):
    anyio.run(main, backend=style)
else:
    with lc.sync.connect(address) as client:
        client.work(name, handler, concurrency=2 if style == "2" else 1, **settings)
print("returned", flush=True)
"""
styles = pytest.mark.parametrize("style", ["asyncio", "trio", "1", "2"])


@pytest.fixture(scope="module")
def server(tmp_path_factory, deployment):
    with deployment(tmp_path_factory.mktemp("queues"), {"cursors.stream.partitions": 1}) as running:
        yield running


def working(server, name, style, **settings):
    """Run `WORKER` during a block. gevent has to patch the standard library before anything imports it."""
    return program("-c", WORKER, server.address, name, style, json.dumps(settings), forked=style != "gevent")


@pytest.mark.sample
@styles
@pytest.mark.parametrize("finishes", [True, False])
def test_sigterm_gives_the_running_job_its_grace(server, plain, style, finishes):
    name = filled(plain)
    plain.publish(name, b"waits")
    settings = {"grace": 60 if finishes else 0.1}
    if style == "2":
        settings["cleanup"] = 0.1  # a thread that is blocked in a system call uses all of that time
    with working(server, name, style, **settings) as worker:
        assert worker.stdout.readline() == "waits\n"
        worker.process.send_signal(signal.SIGTERM)
        if finishes:
            until(lambda: "SIGTERM: the worker" in worker.error_output())
            # `timeout` sends it twice. Once `work` has returned, the second one would kill the process.
            worker.process.send_signal(signal.SIGTERM)
            with pytest.raises(subprocess.TimeoutExpired):
                worker.process.wait(0.3)
            plain.publish(name, b"too late")
        else:
            assert worker.stdout.readline() == "returned\n"
        assert worker.finish().status == 0
    (queue,) = plain.cluster.queues(name)
    assert (queue.done, queue.waiting, queue.workers) == (finishes, 1, ())
    with plain.queue(name, group="g") as jobs:
        assert next(jobs).delivery == 1


@pytest.mark.parametrize("style", ["1", "gevent"])
def test_timeout_interrupts_a_blocking_call_of_the_main_thread(server, plain, style):
    name = filled(plain)
    for value in (b"hangs", b"short"):
        plain.publish(name, value)
    with working(server, name, style, timeout=0.3) as worker:
        counted(plain, name, done=1, dead=1)
        worker.process.send_signal(signal.SIGTERM)
        assert worker.finish().out == "hangs\nhangs\nreturned\n"


def test_job_that_blocks_the_event_loop_beyond_its_timeout_goes_to_another_worker(server, plain):
    name = filled(plain)
    plain.publish(name, b"hangs")
    # A starved worker can also lose this lease before the handler runs, which counts as a delivery.
    with working(server, name, "asyncio", timeout=0.1, cleanup=0.1, lease=1, max_deliver=10) as worker:
        assert worker.stdout.readline() == "hangs\n"
        with plain.queue(name, group="g") as jobs:
            assert next(jobs).value == b"hangs"


@pytest.mark.parametrize("concurrency", [1, 2])
def test_worker_in_a_daemon_thread_does_not_hold_up_the_exit_for_its_grace(server, plain, concurrency):
    code = f"""
import threading, time, liftbridge.client.sync
client, started = liftbridge.client.sync.connect({server.address!r}), threading.Event()
def handler(job):
    started.set()
    while True:
        time.sleep(0.01)
def work():
    try:
        client.work({filled(plain, 1)!r}, handler, group="g", grace=600, concurrency={concurrency})
    except liftbridge.client.ClientClosedError:
        pass
threading.Thread(target=work, daemon=True).start()
started.wait()
"""
    with program("-c", code, forked=False) as worker:
        assert worker.finish().status == 0


def test_handler_can_end_its_child_with_sigterm(server, plain):
    name = filled(plain)
    plain.publish(name, b"forks")
    with working(server, name, "1"):
        counted(plain, name, done=1)


def commands_of(text):
    """The commands of a part of the page, each with the lines that the page shows below it."""
    for block in re.findall(r"^```console\n(.*?)^```", text, re.MULTILINE | re.DOTALL):
        for command in block.split("$ ")[1:]:
            line, *printed = command.splitlines()
            yield shlex.split(line), printed


def shows(printed, shown):
    """Whether output is what the page shows. A pipe has no headings, and `...` stands for any text."""
    lines = [" ".join(line.split()) for line in shown if not line.isupper()]
    pattern = "\n".join(map(re.escape, lines)).replace(re.escape("..."), ".*")
    return re.fullmatch(pattern, "\n".join(" ".join(line.split()) for line in printed.splitlines()))


def follow(text, address, folder):
    """Save the files of a part of the page and run its commands. Workers go on until the end."""
    for code, name in re.findall(r"^```python\n(# (\S+)\n.*?)^```", text, re.MULTILINE | re.DOTALL):
        (folder / name).write_text(code.replace("127.0.0.1:9292", address))
    with contextlib.ExitStack() as stack:
        workers = []
        for (name, *words), shown in commands_of(text):
            if name == "liftbridge":
                arguments = [*words, "--server", address]
                until(lambda arguments=arguments, shown=shown: shows(run_command(*arguments).out, shown))
                continue
            words = words if name == "python" else ["-m", name, *words]
            process = stack.enter_context(program(*words, folder=folder))
            assert shows("".join(process.stdout.readline() for _ in shown), shown)
            if "worker" in " ".join(words):
                workers.append(process)
            else:
                assert process.finish().status == 0
        for worker in workers:
            worker.process.send_signal(signal.SIGTERM)
        ends = [worker.finish() for worker in workers]
    assert [end.status for end in ends] == [0] * len(workers)
    return [end.out for end in ends]


def test_page_leads_to_running_workers(tmp_path):
    # tests/system/packaging installs the package, and the server needs ports that are free.
    text = PAGE.replace("$ pip install .\n$ liftbridge dev\nliftbridge is up\n", "")
    text = re.sub(r"### Django.*", "", text, flags=re.DOTALL)
    port = free_port()
    dev = ["dev", "--port", str(port), "--nats-port", "0", "--without-console"]
    with program("-m", "liftbridge.cli.main", *dev, folder=tmp_path) as serving:
        try:
            assert "liftbridge is up\n" in serving.stdout
            printed = follow(text, f"127.0.0.1:{port}", tmp_path)
        finally:
            serving.process.terminate()
            serving.finish()
    assert printed == ["sent to ann@example.org\nsent to bob@example.org\n", ""]


def test_page_leads_to_a_running_worker_of_taskiq(server, plain, tmp_path):
    pytest.importorskip("taskiq")
    text = re.search(r"### taskiq.*", PAGE, flags=re.DOTALL)[0]
    assert len(follow(text, server.address, tmp_path)) == 1
    counted(plain, "taskiq", "taskiq", done=1, delayed=1, workers=())
