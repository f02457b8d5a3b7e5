"""Modules loaded by commands, short command names, and closed or full standard streams."""

import json
import re
import subprocess
import sys

import pytest
from calls import TIMEOUT, create, read_all
from cli_support import COMMAND, cli, environment

from liftbridge.cli.commands import COMMANDS, SHORT_COMMANDS

SLOW = (
    "anyio",
    "asyncio",
    "google.protobuf",
    "importlib.metadata",
    "liftbridge._log",
    "liftbridge.native._wire",
    "ssl",
    "trio",
)
LOADED = """import json, sys
sys.argv = ["liftbridge", *sys.argv[1:]]
from liftbridge.cli.main import main
try:
    main()
finally:
    print(json.dumps(sorted(sys.modules)), file=sys.stderr)
"""


def loaded(*arguments):
    """The modules of a command that prints something and ends, from the list of those that take long to
    load."""
    done = subprocess.run(
        [sys.executable, "-c", LOADED, *arguments],
        capture_output=True,
        text=True,
        env=environment(),
        timeout=TIMEOUT,
        check=True,
    )
    assert done.stdout
    return sorted(set(json.loads(done.stderr)) & set(SLOW))


@pytest.mark.parametrize(
    "arguments",
    [("--help",), ("--version",), ("cheat",), ("completion", "bash"), ("server", "--help")],
    ids=" ".join,
)
def test_commands_without_server_import_no_slow_modules(arguments):
    assert loaded(*arguments) == []


def shell(redirection, *arguments, server=None):
    """Run a command with a redirection of the shell, which can close files."""
    variables = {} if server is None else {"LIFTBRIDGE_CLIENT_SERVER": server.address}
    return subprocess.run(
        ["bash", "-c", f'"$@" {redirection}', "bash", *COMMAND, *arguments],
        capture_output=True,
        text=True,
        env=environment(**variables),
        timeout=TIMEOUT,
    )


def test_commands_work_with_closed_standard_streams(shared, stubs):
    name = create(stubs)
    done = shell("<&-", "publish", "--stream", name, server=shared)
    assert (done.returncode, done.stderr) == (
        0,
        "liftbridge: standard input has no messages: nothing was sent\n",
    )
    done = shell(">&- <&-", "publish", "--stream", name, "value", "-v", server=shared)
    assert (done.returncode, done.stderr) == (0, "")
    done = shell("2>&- >&- <&-", "subscribe", name, "--until-end", server=shared)
    assert done.returncode == 0
    assert [message.value for message in read_all(stubs, name)] == [b"value"]


@pytest.mark.parametrize("arguments", [("--help",), ("completion", "bash")])
def test_closed_pipe_is_ignored_and_full_disk_is_reported(arguments):
    done = shell("| true; exit ${PIPESTATUS[0]}", *arguments)
    assert (done.returncode, done.stderr) == (0, "")
    done = shell(">/dev/full", *arguments)
    assert done.returncode == 1
    assert done.stderr == "liftbridge: standard output cannot be written: No space left on device\n"


def test_full_disk_is_reported_when_printing_a_result(shared, stubs):
    create(stubs)
    full = "import os; os.dup2(os.open('/dev/full', os.O_WRONLY), 1)"
    done = cli(shared, "stream", "list", prepare=full, status=1)
    assert done.err == "liftbridge: standard output cannot be written: No space left on device\n"


def test_short_commands_equal_the_long_ones(shared, stubs):
    name = create(stubs)
    cli(shared, "pub", "--stream", name, "value")
    assert cli(shared, "sub", name, "--until-end").out == f"0\t{name}\tvalue\n"
    assert cli(shared, "ls").out == cli(shared, "stream", "ls").out == cli(shared, "stream", "list").out
    cli(shared, "rm", name)
    assert name not in cli(shared, "ls").out.split()


def test_help_and_examples_name_only_existing_commands():
    text = cli(None, "--help").out
    for name, words in SHORT_COMMANDS.items():
        assert f"{name} = {' '.join(words)}" in text
    lines = cli(None, "cheat").out.splitlines()
    assert len({re.match(r".*?  +", line).end() for line in lines}) == 1, "the explanations are a column"
    examples = [line.split() for line in lines]
    assert all(words[0] == "liftbridge" and words[1] in (*COMMANDS, *SHORT_COMMANDS) for words in examples)
    assert len({tuple(words[1 : 3 if words[1] in ("stream", "cluster") else 2]) for words in examples}) == 12


def test_misspelled_command_gets_a_suggestion():
    assert "did you mean stream?" in cli(None, "steam", "list", status=2).err
