"""The examples of the guides to publishing, consuming, keyed streams and the Python client run unchanged."""

import re
import signal
import textwrap
from contextlib import suppress
from pathlib import Path

import anyio
import pytest
from client_support import in_thread, run
from forked_programs import program
from harness import Server
from rounds import soak

import liftbridge.client as lc

GUIDES = Path(__file__).parents[2] / "docs" / "guides"
NAMES = "python-client", "publish", "consume", "keyed-streams"
TEXT = "".join((GUIDES / f"{name}.md").read_text("utf-8") for name in NAMES)
BLOCKS = re.findall(r"^```python\n(.*?)^```", TEXT, re.MULTILINE | re.DOTALL)
# The first line of a whole file names it.
FILES = {block.split()[1]: block for block in BLOCKS if re.match(r"# \w+\.py\n", block)}
EXAMPLES = [block for block in BLOCKS if block not in FILES.values()]
BACKENDS = "trio", "asyncio"

# What a web server does with an application: the lifespan is a task, and so is each request.
SERVE = """
import sys
import anyio
from app import app

async def main():
    to_lifespan, lifespan_takes = anyio.create_memory_object_stream(2)
    lifespan_says, from_lifespan = anyio.create_memory_object_stream(2)
    answers, state = [], {}

    async def take():
        return {"type": "http.request", "body": b"one", "more_body": False}

    async def answer(event):
        answers.append(event)

    async with anyio.create_task_group() as tasks:
        scope = {"type": "lifespan", "state": state}
        tasks.start_soon(app, scope, lifespan_takes.receive, lifespan_says.send)
        await to_lifespan.send({"type": "lifespan.startup"})
        assert (await from_lifespan.receive())["type"] == "lifespan.startup.complete"
        scope = {"type": "http", "method": "POST", "path": "/", "headers": [], "query_string": b""}
        await app({**scope, "state": state}, take, answer)
        assert (answers[0]["status"], answers[1]["body"]) == (201, sys.argv[1].encode())
        await to_lifespan.send({"type": "lifespan.shutdown"})
        assert (await from_lifespan.receive())["type"] == "lifespan.shutdown.complete"

anyio.run(main)
"""
# Without --basetemp, pytest would delete what earlier runs of this suite have left, which can take minutes.
PYTEST = ["-m", "pytest", "-q", "-p", "no:cacheprovider", "-p", "pytest_liftbridge", "--basetemp=tmp"]
# pytest would compile the installed plugins, such as Hypothesis, to rewrite their assertions.
ONLY_NAMED_PLUGINS = {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
# Each file is run with these arguments, one after the other. Applications start more than once.
COMMANDS = {
    "app.py": [["serve.py", "0"], ["serve.py", "1"]],
    "test_invoices.py": [[*PYTEST, "test_invoices.py"]],
}


@pytest.mark.soak
@pytest.mark.parametrize(
    ("number", "backend"),
    [
        (number, backend)
        for number in range(len(EXAMPLES))
        for backend in (
            ["asyncio"] if "import nats" in EXAMPLES[number] else soak([BACKENDS[number % 2]], BACKENDS)
        )
    ],
)
def test_documented_example_runs(tmp_path, backend, number, capsys):
    with Server(tmp_path / "server", {"cursors.stream.partitions": 1}) as server:
        code = EXAMPLES[number].replace("127.0.0.1:9292", server.address)
        code = code.replace("nats://127.0.0.1:4222", server.nats_url)
        space: dict = {}
        exec(f"async def example():\n{textwrap.indent(code, '    ')}", space)
        run(backend, space["example"])
    assert capsys.readouterr().out


@pytest.mark.parametrize("name", COMMANDS)
def test_documented_program_runs(tmp_path, name):
    if name == "app.py":
        pytest.importorskip("starlette")
    with Server(tmp_path / "server") as server:
        for file, code in FILES.items():
            (tmp_path / file).write_text(code.replace("127.0.0.1:9292", server.address))
        (tmp_path / "serve.py").write_text(SERVE)
        for command in COMMANDS[name]:
            with program(*command, folder=tmp_path, environment=ONLY_NAMED_PLUGINS) as running:
                done = running.finish(90)
            assert done.status == 0, done.out


def test_documented_worker_leaves_its_group_on_sigterm(tmp_path):
    async def publish(client):
        """Until the group has begun, and gets one."""
        while True:
            with suppress(lc.NotFoundError):
                await client.publish("tasks", b"one")
            await anyio.sleep(0.1)

    async def scenario():
        async with lc.connect(server.address) as client:
            with program("-c", code) as worker:
                async with anyio.create_task_group() as tasks:
                    tasks.start_soon(publish, client)
                    assert await in_thread(worker.stdout.readline) == "b'one'\n"
                    tasks.cancel_scope.cancel()
                worker.process.send_signal(signal.SIGTERM)
                done = await in_thread(worker.finish)
                assert (done.status, done.err) == (0, "")
            assert not (await client.cluster.groups(["workers"])).groups["workers"].members

    with Server(tmp_path / "server", {"cursors.stream.partitions": 1}) as server:
        code = FILES["worker.py"].replace("127.0.0.1:9292", server.address)
        run("asyncio", scenario)


def test_document_contains_the_expected_examples():
    assert len(EXAMPLES) == 16
    # tests/system/clients/test_sinks.py runs sink.py, and publish/test_client_processor.py runs enrich.py
    # and totals.py.
    assert FILES.keys() == {*COMMANDS, "conftest.py", "enrich.py", "sink.py", "totals.py", "worker.py"}
