"""`liftbridge token` creates, lists and revokes tokens, and shows a token only once."""

import subprocess
import sys

import pytest
from cli_support import cli, environment

from liftbridge.protocol import token_file as tokens

pytestmark = pytest.mark.quick


@pytest.fixture(name="path")
def _path(tmp_path):
    return tmp_path / "tokens"


def test_token_is_created_listed_and_revoked(path):
    done = cli(None, "token", "create", "web-shop", "--expires", "90d", "--file", str(path))
    token = done.out.removesuffix("\n")
    assert token.startswith(tokens.PREFIX) and "\n" not in token
    assert token not in done.err and str(path) in done.err and "within seconds" in done.err
    (entry,) = tokens.read(path)
    assert (entry.name, entry.digest) == ("web-shop", tokens.digest_of(token))
    assert path.stat().st_mode & 0o777 == 0o600
    (created,) = cli(None, "token", "create", "web-shop", "--json", "--file", str(path)).documents
    assert tokens.read(path)[1].digest == tokens.digest_of(created["token"])
    listed = cli(None, "token", "list", "--json", LIFTBRIDGE_TLS_CLIENT_AUTHZ_TOKENS=str(path))
    assert [(each["client"], each["id"], each["expired"]) for each in listed.documents] == [
        ("web-shop", entry.id, False),
        ("web-shop", created["id"], False),
    ]
    assert token not in listed.out and created["token"] not in listed.out
    cli(None, "token", "revoke", "web-shop", "--id", entry.id, "--file", str(path))
    assert [each.id for each in tokens.read(path)] == [created["id"]]
    cli(None, "token", "revoke", "web-shop", "--file", str(path))
    assert tokens.read(path) == ()
    assert (
        "has no token of client 'web-shop'"
        in cli(None, "token", "revoke", "web-shop", "--file", str(path), status=3).err
    )


def test_password_is_read_from_standard_input(path):
    password = "correct horse battery"
    arguments = ("token", "create", "ann", "--password", "--file", str(path))
    done = cli(None, *arguments, stdin=f"{password}\n".encode())
    (entry,) = tokens.read(path)
    assert entry.has_password(password)
    assert password not in done.out + done.err + path.read_text()
    done = cli(None, *arguments, stdin=b"short\n", status=2)
    assert "at least 12 are required" in done.err


def test_invalid_name_or_file_changes_nothing(path):
    assert (
        "is not a valid client name" in cli(None, "token", "create", "a b", "--file", str(path), status=2).err
    )
    assert not path.exists()
    path.write_text("junk\n")
    assert "tokens line 1" in cli(None, "token", "create", "ann", "--file", str(path), status=1).err
    assert path.read_text() == "junk\n"


def test_new_file_that_receives_a_token_is_closed_to_other_users(path):
    saved = path.with_name("shop.token")
    with saved.open("w") as file:
        saved.chmod(0o644)
        command = [
            sys.executable,
            "-m",
            "liftbridge.cli.main",
            "token",
            "create",
            "shop",
            "--file",
            str(path),
        ]
        subprocess.run(command, stdout=file, check=True, env=environment())
    assert saved.read_text().startswith(tokens.PREFIX) and saved.stat().st_mode & 0o777 == 0o640
