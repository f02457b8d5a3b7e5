"""Errors of commands name the cause and a step that helps."""

import subprocess

import pytest
from calls import fresh
from cli_support import COMMAND, cli, environment
from harness import Server
from secured import locked_pair

import liftbridge.client as lc
from liftbridge.cli.exits import Exit, explain
from liftbridge.client.routing import NoLeaderError

START = "start a server with `liftbridge dev`"


@pytest.mark.parametrize("limit", [5_000, 2_000_000])
def test_limit_of_a_request_is_named(tmp_path, limit):
    with Server(tmp_path / "server", {"limits.request.max.bytes": limit}) as server:
        cli(server, "stream", "create", name := fresh())
        done = cli(
            server, "publish", "--stream", name, "--input", "whole", stdin=b"a" * (limit + 1), status=1
        )
    assert "raise limits.request.max.bytes of the server" in done.err
    assert "max_payload" not in done.err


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
    assert done.returncode == Exit.USAGE
    assert f"the key in {key} has a pass phrase" in done.stderr


@pytest.mark.parametrize(
    ("error", "advice"),
    [
        (lc.UnavailableError(lc.StatusCode.UNAVAILABLE, "cannot connect to 127.0.0.1:9292: refused"), START),
        (
            lc.UnavailableError(lc.StatusCode.UNAVAILABLE, "cannot connect to 10.0.0.7:9292: refused"),
            "start the server there",
        ),
        (NoLeaderError(lc.StatusCode.UNAVAILABLE, "partition 0 has no leader"), "liftbridge cluster status"),
        (
            lc.UnavailableError(lc.StatusCode.UNAVAILABLE, "the server is stopping"),
            "liftbridge cluster status",
        ),
        (
            lc.DeadlineExceededError(lc.StatusCode.DEADLINE_EXCEEDED, "(limits.streams.per.connection)"),
            "make fewer calls at a time",
        ),
        (lc.NotFoundError(lc.StatusCode.NOT_FOUND, "No such partition: 7"), "stream info"),
        (lc.NotFoundError(lc.StatusCode.NOT_FOUND, "No such stream: 'Ko\u0308ln'"), "composed form"),
    ],
)
def test_advice_follows_the_cause(error, advice):
    found = explain(error)
    assert found is not None
    assert advice in found[1]
    assert (START in found[1]) == (advice == START)
