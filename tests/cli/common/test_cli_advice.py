"""Errors of commands name the cause and a step that helps."""

import ast
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from calls import fresh
from cli_support import COMMAND, advised, cli, environment
from harness import Server
from secured import locked_pair

import liftbridge
import liftbridge.client as lc
from liftbridge.admin.errors import ExitStatus, explain
from liftbridge.cli import main
from liftbridge.cli.commands import COMMANDS
from liftbridge.client._connections.routing import NoLeaderError

pytestmark = pytest.mark.quick

START = "`liftbridge dev` starts one"


@pytest.mark.parametrize("limit", [5_000, 2_000_000])
def test_limit_of_a_request_is_named(tmp_path, limit):
    with Server(tmp_path / "server", {"limits.request.max.bytes": limit}) as server:
        cli(server, "stream", "create", name := fresh())
        done = cli(
            server, "publish", "--stream", name, "--input", "whole", stdin=b"a" * (limit + 1), status=1
        )
    assert "(limits.request.max.bytes); split it, or raise that limit" in done.err
    assert "max_payload" not in done.err


def test_advice_about_a_stream_works_in_the_failing_state(shared):
    name, copy = fresh(), fresh()

    def follow(failing: tuple[str, ...], status: int, words: str, *more: str) -> None:
        command = advised(cli(shared, *failing, status=status).err, words)
        cli(shared, *(name if word == "STREAM" else word for word in command), *more)

    follow(("stream", "info", name), 3, "list")
    cli(shared, "stream", "create", name)
    follow(("stream", "create", name), 4, "info", name)
    follow(("subscribe", name, "--partition", "7"), 3, "info", name)
    follow(("get", name), 3, "publish", "--stream", name, "first")

    cli(shared, "stream", "pause", name)
    follow(("get", name), 9, "resume")
    cli(shared, "get", name)

    cli(shared, "stream", "readonly", name)
    follow(("publish", "--stream", name, "x"), 9, "--off")
    cli(shared, "publish", "--stream", name, "x")

    follow(("cursor", "get", "reader", name), 3, "set", "reader", name, "0")
    cli(shared, "cursor", "get", "reader", name)
    follow(("stream", "edit", name, "--remove-subject", name), 1, "copy", name, copy, "--subject", copy)


def nodes_on(lines: list[int], parent: ast.AST) -> Iterator[ast.AST]:
    """Like `ast.walk`, but skip the statements that have none of these lines."""
    for node in ast.iter_child_nodes(parent):
        if not isinstance(node, ast.stmt) or any(node.lineno <= line <= node.end_lineno for line in lines):
            yield node
            yield from nodes_on(lines, node)


def recommended_commands() -> set[str]:
    """The commands in all strings of the product, with X for each value that is filled in."""
    found = set()
    for path in Path(liftbridge.__file__).parent.rglob("*.py"):
        source = path.read_text()
        lines = [number for number, line in enumerate(source.split("\n"), 1) if "`liftbridge" in line]
        for node in nodes_on(lines, ast.parse(source)) if lines else ():
            parts = node.values if isinstance(node, ast.JoinedStr) else [node]
            text = "".join(str(each.value) if isinstance(each, ast.Constant) else "X" for each in parts)
            found.update(re.findall(r"`liftbridge ([a-z][^`|]*)`", text))
    return found


def test_recommended_commands_and_flags_exist():
    commands = recommended_commands()
    assert "cluster remove X --accept-loss" in commands
    for command in commands:
        first, *words = command.split()
        if first == "server":
            continue
        assert first in COMMANDS, command
        parser = main._parser(first)
        while words and words[0].islower() and words[0][0] != "-" and parser._subparsers is not None:
            (actions,) = parser._subparsers._group_actions
            assert words[0] in actions.choices, command
            parser = actions.choices[words.pop(0)]
        if words[:1] != ["X"] or parser._subparsers is None:
            assert {word for word in words if word[:2] == "--"} <= parser._option_string_actions.keys(), (
                command
            )


def test_key_with_a_pass_phrase_is_named(tmp_path):
    certificate, key = locked_pair(tmp_path, "secret-17")
    done = subprocess.run(
        ["setsid", "-w", *COMMAND, "stream", "list", "--tls-cert", certificate, "--tls-key", key],
        env=environment(),
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.returncode == ExitStatus.USAGE
    assert f"the key in {key} has a pass phrase" in done.stderr


@pytest.mark.parametrize(
    ("kind", "reason", "advice"),
    [
        (lc.UnavailableError, lc.Reason.CONNECT_FAILED, START),
        (lc.UnavailableError, lc.Reason.HOST_NOT_FOUND, "check the name of the host"),
        (NoLeaderError, lc.Reason.NO_LEADER, "shows the affected partitions"),
        (lc.UnavailableError, lc.Reason.UNAVAILABLE, "liftbridge cluster status"),
        (lc.DeadlineExceededError, lc.Reason.TOO_MANY_CALLS, "make fewer calls at a time"),
        (lc.NotFoundError, lc.Reason.PARTITION_NOT_FOUND, "stream info"),
        (lc.RpcError, lc.Reason.NO_CONTROLLER, "a majority of the servers"),
        (lc.UnknownOutcomeError, lc.Reason.CONNECT_FAILED, "read the end of the stream"),
    ],
)
def test_advice_follows_the_reason_whatever_the_text(kind, reason, advice):
    found = explain(kind.of(reason, "cannot connect to a: no such partition"))
    assert found is not None
    assert advice in found[1]
    assert (START in found[1]) == (advice == START)
