"""The Python examples of the documentation pass mypy and pyright, and `publish` has the right result type."""

import fcntl
import inspect
import os
import re
import shutil
import subprocess
import sys
import textwrap
from importlib.metadata import version
from importlib.util import find_spec
from pathlib import Path

import pytest
from build_cache import cached

import liftbridge
from liftbridge.client import Client
from liftbridge.client._publish import arguments as publish_arguments

ROOT = Path(__file__).parents[2]
PAGES = [page for page in (ROOT / "README.md", *sorted(ROOT.glob("docs/*/*.md"))) if page.exists()]
PAGES.append(ROOT / "docs" / "production.md")
PAGES.remove(ROOT / "docs" / "internals" / "testing.md")  # its example is a test, and tests have no types
# What the text around a fragment provides.
CONTEXT = {
    "tables": """
import duckdb, polars
import liftbridge.client.sync
client = liftbridge.client.sync.connect("127.0.0.1:9292")
""",
}
# Both checkers report a suppression that is not needed, so these lines must be errors.
RESULTS = """
from liftbridge.client import Ack, AckPolicy, Client, by_key, sync

async def with_await(client: Client, policy: AckPolicy) -> list[Ack]:
    await client.publish("s", b"", key="text")  # type: ignore
    await client.publish("s", b"", keys=b"")  # type: ignore
    print((await client.publish("s", b"", ack_policy=AckPolicy.NONE)).offset)  # type: ignore
    print((await client.publish("s", b"", ack_policy=policy)).offset)  # type: ignore
    async with client.publisher("s") as publisher:
        return [
            await client.publish("s", b"", key=b"k", partitioner=by_key, ack_policy=AckPolicy.ALL),
            await client.publish_to_subject(subject="s", value=b""),
            await (await publisher.send(b"")),
        ]

def without_await(client: sync.Client, policy: AckPolicy) -> list[Ack]:
    print(client.publish("s", b"", ack_policy=policy).offset)  # type: ignore
    print(client.publish_to_subject("s", b"", ack_policy=AckPolicy.NONE).offset)  # type: ignore
    with client.publisher("s") as publisher:
        return [client.publish("s", b""), client.publish_to_subject("s", b""), publisher.send(b"").result()]
"""
# Checking the types of these libraries would take minutes.
MYPY = """
[mypy]
check_untyped_defs = True
no_implicit_reexport = True
warn_unused_ignores = True
follow_imports = silent
ignore_missing_imports = True
[mypy-duckdb.*,polars.*,pandas.*,pyarrow.*,numpy.*,taskiq.*,pytest.*,_pytest.*,trio.*,opentelemetry.*]
follow_imports = skip
follow_imports_for_stubs = True
"""
PYRIGHT = """{"extraPaths": ["../types"], "reportUnnecessaryTypeIgnoreComment": "error"}"""


def programs(page):
    """Yield the examples of a page. A block without imports of the client continues the one before it."""
    found = []
    for indented in re.findall(r"(?ms)^ *```py(?:thon)?\n(.*?)^ *```", page.read_text(encoding="utf-8")):
        block = textwrap.dedent(indented)
        if re.match(r"# \w+\.py\n", block) or "connect(" in block:
            found.append(block)
        elif page.stem in CONTEXT or not found:
            found.append(CONTEXT.get(page.stem, "") + block)
        else:
            found[-1] += block
    for code in found:
        is_body = re.search(r"(?m)^async (with|for) |^\S.*\bawait ", code)
        yield f"async def example() -> None:\n{textwrap.indent(code, '    ')}" if is_body else code


@pytest.fixture(scope="module")
def examples(tmp_path_factory):
    folder = tmp_path_factory.mktemp("types") / "examples"
    folder.mkdir()
    (types := folder.parent / "types").mkdir()
    (types / "liftbridge").symlink_to(Path(liftbridge.__file__).parent)
    for page in PAGES:
        for number, code in enumerate(programs(page), 1):
            (folder / f"{page.stem.replace('-', '_')}_{number}.py").write_text(code)
    for program in ROOT.glob("examples/drill/*.py"):
        (folder / program.name).write_bytes(program.read_bytes())
    assert len(list(folder.iterdir())) > 15
    (folder / "results.py").write_text(RESULTS)
    (folder / "mypy.ini").write_text(MYPY)
    (folder / "pyrightconfig.json").write_text(PYRIGHT)
    return folder


def check(command, folder):
    environment = os.environ | {"MYPYPATH": "../types"}
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.timeout(600)
@pytest.mark.skipif(not find_spec("mypy"), reason="mypy is not installed; `make check` installs it")
def test_examples_pass_mypy(examples):
    # mypy compares the content of each module with its cache, so all checkouts can share one, in turns.
    cache = cached(f"mypy/{version('mypy')}-{sys.implementation.cache_tag}", lambda directory: None)
    with (cache / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        check([sys.executable, "-m", "mypy", "--cache-dir", cache, "."], examples)


@pytest.mark.timeout(600)
@pytest.mark.skipif(not shutil.which("pyright"), reason="pyright is not installed: npm install -g pyright")
def test_examples_pass_pyright(examples):
    check(["pyright", "--pythonpath", sys.executable], examples)


@pytest.mark.parametrize(
    ("method", "arguments"),
    [
        (Client.publish, publish_arguments.PublishArguments),
        (Client.publish_to_subject, publish_arguments.PublishToSubjectArguments),
    ],
)
def test_overloads_have_all_keyword_arguments(method, arguments):
    declared = {name: hint.__forward_arg__ for name, hint in arguments.__annotations__.items()}
    parameters = inspect.signature(method).parameters.values()
    actual = {each.name: each.annotation for each in parameters if each.kind is each.KEYWORD_ONLY}
    assert actual == {**declared, "ack_policy": "AckPolicy"}
