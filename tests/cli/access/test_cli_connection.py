"""How commands find and reach a server: addresses, contexts, TLS and connection errors."""

import contextlib
import json
import os
import socket
import stat
import threading
from datetime import datetime, timezone
from pathlib import Path
from unittest.mock import Mock

import pytest
from calls import create
from cli_support import NOBODY, cli, on_terminal
from harness import Server, freeze
from secured import Files

from liftbridge.admin import context_file
from liftbridge.admin.context_file import SavedConnectionContexts
from liftbridge.admin.errors import CommandError

TALKING = [
    ("stream", "list"),
    ("stream", "info", "s"),
    ("publish", "s", "v"),
    ("publish", "--stream", "s", "v"),
    ("subscribe", "s"),
    ("cursor", "get", "c", "s"),
    ("cursor", "set", "c", "s", "1"),
    ("group", "list"),
    ("group", "describe", "g"),
    ("top",),
    ("events",),
]


@pytest.mark.parametrize("command", TALKING, ids=" ".join)
def test_unreachable_server_is_reported_with_status_5(command):
    done = cli(NOBODY, *command, status=5)
    assert NOBODY in done.err
    assert "start the server there" in done.err
    assert done.err.count("\n") == 1
    assert json.loads(cli(NOBODY, *command, "--json", status=5).err)["exit"] == 5


@pytest.mark.parametrize("command", TALKING, ids=" ".join)
def test_silent_server_is_reported_after_the_timeout(command):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        done = cli(address, *command, "--timeout", "0.05", status=5)
        assert address in done.err


def test_suspended_server_times_out(tmp_path):
    with Server(tmp_path / "server") as server:
        cli(server, "stream", "create", "s")
        # Its kernel takes the connection, and nobody answers it.
        freeze(server.pid)
        done = cli(server, "stream", "list", "--timeout", "0.3", status=5)
        assert done.err.count("\n") == 1


def test_first_reachable_server_is_asked(shared):
    cli(None, "stream", "list", "--server", f"{NOBODY},{shared.address}")
    cli(None, "stream", "list", "--server", NOBODY, "--server", shared.address)


@pytest.mark.parametrize(
    ("arguments", "variables", "text"),
    [
        (("--server", "nowhere"), {}, "--server: "),
        (("--server", "a:b"), {}, "--server: "),
        (("--server", "http://127.0.0.1:1"), {}, "not of the form host:port"),
        (("--timeout", "0"), {}, "'0' is not a valid duration here"),
        (("--timeout", "soon"), {}, "not a duration"),
        (("--tls-ca", "/nonexistent/ca"), {}, "/nonexistent/ca"),
        (("--tls-ca", "/dev/null"), {}, "/dev/null"),
        (("--tls-key", "/dev/null"), {}, "--tls-key"),
        (("--context", "none"), {}, "no context 'none'"),
        ((), {"LIFTBRIDGE_CLIENT_TLS": "perhaps"}, "LIFTBRIDGE_CLIENT_TLS"),
        ((), {"LIFTBRIDGE_CLIENT_SERVER": "nowhere"}, "LIFTBRIDGE_CLIENT_SERVER"),
        ((), {"LIFTBRIDGE_CLIENT_TIMEOUT": "x"}, "LIFTBRIDGE_CLIENT_TIMEOUT"),
    ],
)
def test_invalid_settings_are_rejected(arguments, variables, text):
    status = 3 if "--context" in arguments else 2
    assert text in cli(None, "stream", "list", *arguments, status=status, **variables).err


def test_saved_context_is_used_by_commands(shared, stubs, tmp_path):
    name = create(stubs)
    file = tmp_path / "liftbridge" / "contexts.json"

    def context(*arguments, status=0):
        return cli(None, "context", *arguments, home=tmp_path, status=status)

    assert context("list").out == ""
    assert "no context is in use" in context("show", status=3).err
    assert "used from now on" in context("save", "here", "--server", shared.address, "--timeout", "20").out
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    assert stat.S_IMODE(file.parent.stat().st_mode) == 0o700
    assert name in cli(None, "stream", "list", home=tmp_path).out
    assert "context use" in context("save", "away", "--server", NOBODY).out
    assert [row.split("\t") for row in context("list").out.splitlines()] == [
        ["away", NOBODY, "plain", "-"],
        ["here", shared.address, "plain", "in use"],
    ]
    assert cli(None, "stream", "list", "--context", "away", home=tmp_path, status=5).err
    assert cli(None, "stream", "list", home=tmp_path, status=5, LIFTBRIDGE_CLIENT_CONTEXT="away").err
    cli(None, "stream", "list", "--context", "here", home=tmp_path, LIFTBRIDGE_CLIENT_CONTEXT="away")
    context("use", "away")
    assert cli(None, "stream", "list", home=tmp_path, status=5).err
    assert cli(None, "stream", "list", "--server", shared.address, home=tmp_path).out
    assert cli(None, "stream", "list", "--context", "away", "--server", shared.address, home=tmp_path).out
    assert cli(shared, "stream", "list", home=tmp_path).out, "the environment comes before the context in use"
    (shown,) = context("show", "here", "--json").documents
    assert shown == {"context": "here", "current": False, "servers": [shared.address], "timeout": 20.0}
    assert "timeout      20 s" in context("show", "here").out
    context("use", "--none")
    assert "no context is in use" in context("show", status=3).err
    context("delete", "away")
    assert "no context 'away'" in context("delete", "away", status=3).err
    assert "no context 'away'" in context("use", "away", status=3).err
    assert os.listdir(file.parent) == ["contexts.json"]


def test_given_server_ignores_the_current_context(shared, tmp_path):
    """The certificates of the context belong to other servers."""
    files = Files(tmp_path / "files")
    ca = str(files.directory / "ca.pem")
    cli(None, "context", "save", "elsewhere", "--server", NOBODY, "--tls-ca", ca, home=tmp_path)
    cli(None, "stream", "list", "--server", shared.address, home=tmp_path)
    cli(shared, "stream", "list", home=tmp_path)
    cli(None, "stream", "list", "--server", shared.address, "--context", "elsewhere", home=tmp_path, status=6)


def test_flags_come_before_the_environment(shared):
    cli(NOBODY, "stream", "list", "--server", shared.address)
    cli(shared, "stream", "list", "--no-tls", LIFTBRIDGE_CLIENT_TLS="true")


@pytest.mark.parametrize(
    ("content", "text"),
    [
        ("{", "fix the file"),
        ("[]", "fix the file"),
        ('{"contexts": {}, "secret": 1}', "with only"),
        ('{"contexts": {"a": {"password": "x"}}}', "no setting 'password'"),
        ('{"contexts": {"a": {"tls": "yes"}}}', "`tls`"),
        ('{"contexts": {"a": {"timeout": true}}}', "`timeout`"),
        ('{"contexts": {"a": {"servers": "x:1"}}}', "`servers`"),
        ('{"contexts": {}, "current": "a"}', "not a saved context"),
        ('{"contexts": {"a": {"servers": ["nowhere"]}}, "current": "a"}', "save the context again"),
        ("[" * 100_000, "fix the file"),
    ],
)
def test_invalid_context_file_is_named(tmp_path, content, text):
    file = tmp_path / "liftbridge" / "contexts.json"
    file.parent.mkdir()
    file.write_text(content)
    done = cli(None, "stream", "list", home=tmp_path, status=2)
    assert text in done.err
    assert file.read_text() == content


@pytest.mark.parametrize("content", [b"", b" \r\n", b"\xef\xbb\xbf"])
def test_empty_context_file_has_no_contexts(tmp_path, content):
    file = tmp_path / "liftbridge" / "contexts.json"
    file.parent.mkdir()
    file.write_bytes(content)
    assert cli(None, "context", "list", "--json", home=tmp_path).documents == []
    cli(None, "context", "save", "a", "--server", "a:1", home=tmp_path)


def test_invalid_context_is_rejected_and_paths_become_absolute(tmp_path, monkeypatch):
    assert "not a valid context name" in cli(None, "context", "save", "../x", home=tmp_path, status=2).err
    assert "--tls-cert" in cli(None, "context", "save", "x", "--tls-key", "k", home=tmp_path, status=2).err
    with monkeypatch.context() as patch:
        patch.chdir(tmp_path)
        cli(None, "context", "save", "x", "--tls-ca", "ca.pem", home=tmp_path)
    (shown,) = cli(None, "context", "show", "x", "--json", home=tmp_path).documents
    assert shown["ca"] == str(tmp_path / "ca.pem")


def test_context_with_client_certificate_passes_authorization(tmp_path):
    files = Files(tmp_path / "files")
    files.write_policy(
        "p, ann, *, FetchMetadata",
        *(f"p, ann, s, {each}" for each in ("CreateStream", "RecordSubject", "Publish")),
    )
    pair = files.ca.issue_cert("ann@example.org", common_name="ann")
    pair.private_key_pem.write_to_path(str(tmp_path / "ann.key"))
    pair.cert_chain_pems[0].write_to_path(str(tmp_path / "ann.pem"))
    ca = str(files.directory / "ca.pem")
    config = files.config() | {"activity.stream.enabled": True, "cursors.stream.partitions": 1}
    with Server(tmp_path / "server", config) as server:
        save = ("context", "save", "tls", "--server", server.address, "--tls-ca", ca)
        cli(
            None,
            *save,
            "--tls-cert",
            str(tmp_path / "ann.pem"),
            "--tls-key",
            str(tmp_path / "ann.key"),
            home=tmp_path,
        )
        cli(None, "stream", "create", "s", home=tmp_path)
        cli(None, "publish", "--stream", "s", "x", home=tmp_path)
        for denied in (
            ("stream", "create", "other"),
            ("stream", "delete", "s"),
            ("stream", "pause", "s"),
            ("stream", "readonly", "s"),
            ("publish", "--stream", "other", "x"),
            ("publish", "s", "x"),
            ("subscribe", "s"),
            ("events",),
            ("cursor", "set", "c", "s", "1"),
            ("cursor", "get", "c", "s"),
        ):
            done = cli(None, *denied, home=tmp_path, status=6)
            assert "not authorized" in done.err, denied
            assert "ask an administrator" in done.err
        # What it may not ask the leader for, it shows as the metadata has it.
        assert cli(None, "stream", "info", "s", home=tmp_path).out
        no_tls = cli(server, "stream", "list", status=6)
        assert server.address in no_tls.err and "the server wants TLS" in no_tls.err
        assert "connect with --tls" in no_tls.err
        stranger = Files(tmp_path / "stranger")
        wrong = cli(server, "stream", "list", "--tls-ca", str(stranger.directory / "ca.pem"), status=6)
        assert "--tls-ca" in wrong.err
        variables = {
            "LIFTBRIDGE_CLIENT_TLS_CA": ca,
            "LIFTBRIDGE_CLIENT_TLS_CERT": str(tmp_path / "ann.pem"),
            "LIFTBRIDGE_CLIENT_TLS_KEY": str(tmp_path / "ann.key"),
        }
        assert cli(server, "stream", "list", **variables).out


def test_tls_failure_is_reported_as_such(tmp_path):
    """The server logs each cause once per address, and the command exits with status 6."""
    files, stranger = Files(tmp_path / "files"), Files(tmp_path / "stranger")
    past = datetime(2020, 1, 1, tzinfo=timezone.utc)
    identities = {
        "foreign": stranger.ca.issue_cert("ann@example.org"),
        "expired": files.ca.issue_cert("ann@example.org", not_after=past),
    }
    flags = {None: [], "nobody": ["--tls-ca", str(files.directory / "ca.pem")]}
    for name, pair in identities.items():
        pair.private_key_pem.write_to_path(str(tmp_path / f"{name}.key"))
        pair.cert_chain_pems[0].write_to_path(str(tmp_path / f"{name}.pem"))
        own = ["--tls-cert", str(tmp_path / f"{name}.pem"), "--tls-key", str(tmp_path / f"{name}.key")]
        flags[name] = flags["nobody"] + own
    with Server(tmp_path / "server", files.config(authz=False)) as server:
        for name, cause, logged in (
            (None, "the server wants TLS", "it does not use TLS"),
            ("nobody", "the server wants a certificate", "it presents no certificate"),
            ("foreign", "the server does not know the CA", "unable to get local issuer certificate"),
            ("expired", "the certificate of this client has expired", "certificate has expired"),
        ):
            for command in (("stream", "list"), ("publish", "--stream", "s", "x"), ("subscribe", "s")):
                assert cause in cli(server, *command, *flags[name], status=6).err
            server.wait_log(logged)
            (line,) = [line for line in server.lines if logged in line]
            assert " WARN " in line and "127.0.0.1" in line
        nobody = cli(server, "stream", "list", "--tls-ca", str(stranger.directory / "ca.pem"), status=6)
        assert "certificate verify failed" in nobody.err
        server.wait_log("do not trust the certificate of this server")


def test_port_of_another_service_is_reported(shared):
    """The port of NATS is often confused with the one of this server."""
    done = cli(shared.nats_url.removeprefix("nats://"), "stream", "list", status=5)
    assert "a NATS server answers there" in done.err
    assert "9292" in done.err
    with socket.create_server(("127.0.0.1", 0)) as listener:

        def answer():
            connection, _ = listener.accept()
            with connection, contextlib.suppress(ConnectionResetError):
                connection.sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n")
                while connection.recv(1000):  # an earlier close could fail the client's next write
                    pass

        thread = threading.Thread(target=answer)
        thread.start()
        done = cli(f"127.0.0.1:{listener.getsockname()[1]}", "stream", "list", status=5)
        thread.join()
    assert "it answers in HTTP/1" in done.err


def test_unknown_command_is_reported_with_help():
    done = cli(None, "fly", status=2)
    assert "stream" in done.err
    assert "--help" in done.err


def test_help_names_every_command():
    from liftbridge.cli.commands import COMMANDS

    text = cli(None, "--help").out
    for name in COMMANDS:
        assert f"\n  {name} " in text
        assert f"liftbridge {name}" in cli(None, name, "--help").out


def test_top_shows_its_final_error_on_the_normal_screen(shared):
    status, shown = on_terminal(shared, "top", "--server", NOBODY)
    assert status == 5
    assert "\x1b[?1049h" not in shown


@pytest.mark.parametrize("word", ["help", "h"])
def test_help_command_prints_the_help(word):
    assert "--data-dir" in cli(None, word).out
    assert "--partitions" in cli(None, word, "stream").out or "create" in cli(None, word, "stream").out


@pytest.mark.parametrize(
    ("name", "value"), [("SERVER", '"127.0.0.1:1"'), ("TIMEOUT", "'20'"), ("TOKEN_FILE", '"token"')]
)
def test_variable_with_the_quotes_of_an_env_file_is_refused(name, value):
    """`docker run --env-file` keeps them."""
    variables = {"LIFTBRIDGE_CLIENT_SERVER": NOBODY, f"LIFTBRIDGE_CLIENT_{name}": value}
    assert value in cli(None, "stream", "list", status=2, **variables).err


def test_commands_need_no_home_directory(tmp_path, monkeypatch):
    monkeypatch.setattr(Path, "home", Mock(side_effect=RuntimeError("no home")))
    assert context_file.load(context_file.path({})).contexts == {}
    with pytest.raises(CommandError, match="set XDG_CONFIG_HOME"):
        context_file.save(context_file.path({}), SavedConnectionContexts())


def test_unreadable_contexts_are_an_error_only_in_the_own_home(tmp_path, monkeypatch):
    file = context_file.path({"XDG_CONFIG_HOME": str(tmp_path)})
    monkeypatch.setattr(Path, "open", Mock(side_effect=PermissionError(13, "Permission denied")))
    with pytest.raises(CommandError, match="check its permissions"):
        context_file.load(file)
    monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
    assert context_file.load(file).contexts == {}
