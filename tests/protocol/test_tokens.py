"""The token file: parsing, errors and safe changes."""

import hashlib
import os
import threading
from pathlib import Path

import pytest

from liftbridge.admin.token_updates import change_token_file
from liftbridge.protocol import token_file as tokens
from liftbridge.protocol.token_file import NEVER, TokenEntry, TokenFileError

PASSWORD = "correct horse battery"


def lines(path: Path) -> list[str]:
    return path.read_text().splitlines()


def add(path: Path, *entries: TokenEntry) -> None:
    change_token_file(path, lambda old: (*old, *entries))


def test_written_file_can_be_read_and_has_no_secret(tmp_path):
    path = tmp_path / "tokens"
    with_token, token = tokens.with_token("web-shop", 2_000_000_000.0)
    with_password, credentials = tokens.with_password("ann@example.org", NEVER, PASSWORD)
    add(path, with_token)
    add(path, with_password)
    assert tokens.read(path) == (with_token, with_password)
    assert credentials == f"ann@example.org:{PASSWORD}"
    assert with_token.digest == hashlib.sha256(token.encode()).digest()
    assert with_password.has_password(PASSWORD)
    assert not with_password.has_password(PASSWORD + "!")
    assert lines(path)[0] == f"web-shop 2033-05-18T03:33:20Z sha256:{with_token.digest.hex()}"
    assert token not in path.read_text() and PASSWORD not in path.read_text()
    assert path.stat().st_mode & 0o777 == 0o600


def test_change_keeps_comments_order_and_group_permission(tmp_path):
    path = tmp_path / "tokens"
    one, two, three = (tokens.with_token(name, NEVER)[0] for name in ("one", "two", "three"))
    path.write_text(f"# who may call\n{one.line()}\n{two.line().strip()}")
    path.chmod(0o644)
    change_token_file(path, lambda old: (old[1], three))
    assert lines(path) == ["# who may call", "", two.line().strip(), three.line().strip()]
    assert path.stat().st_mode & 0o777 == 0o640


def test_token_can_be_revoked_in_a_file_from_windows(tmp_path):
    path = tmp_path / "tokens"
    one, two = (tokens.with_token(name, NEVER)[0] for name in ("one", "two"))
    path.write_bytes(f"# Schlüssel\r\n{one.line()}\r\n{two.line()}".encode("utf-8-sig"))
    assert tokens.read(path) == (one, two)
    change_token_file(path, lambda old: old[1:])
    assert path.read_bytes() == f"# Schlüssel\n\n{two.line()}".encode()


def test_token_file_may_have_a_byte_order_mark_and_any_line_ends(tmp_path):
    path = tmp_path / "tokens"
    one, two = (tokens.with_token(name, NEVER)[0] for name in ("one", "two"))
    for encoding in ("utf-8", "utf-8-sig"):
        for end in ("\n", "\r\n", "\r"):
            path.write_bytes(f"# keys\n{one.line()}{two.line()}".replace("\n", end).encode(encoding))
            assert tokens.read(path) == (one, two)


def test_change_keeps_a_symbolic_link(tmp_path):
    real, link = tmp_path / "real", tmp_path / "link"
    real.touch()
    link.symlink_to(real)
    add(link, tokens.with_token("one", NEVER)[0])
    assert link.is_symlink()
    assert len(tokens.read(real)) == 1


def test_concurrent_changes_are_all_kept(tmp_path):
    path = tmp_path / "tokens"
    entries = [tokens.with_token(f"c{number}", NEVER)[0] for number in range(20)]
    threads = [threading.Thread(target=add, args=(path, entry)) for entry in entries]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert set(tokens.read(path)) == set(entries)
    assert os.listdir(tmp_path) == ["tokens"]


def test_failed_change_keeps_the_file(tmp_path):
    path = tmp_path / "tokens"
    path.write_text("one never\n")
    with pytest.raises(TokenFileError, match="tokens line 1: an entry is a name, a time and a hash"):
        add(path, tokens.with_token("two", NEVER)[0])
    assert path.read_text() == "one never\n"
    with pytest.raises(TokenFileError, match=r"cannot write .*: No such file"):
        add(tmp_path / "missing" / "tokens", tokens.with_token("two", NEVER)[0])


GOOD = f"sha256:{'0' * 64}"
KEY = f"{'a' * 22}:{'a' * 43}"


@pytest.mark.parametrize(
    ("line", "complaint"),
    [
        (f"a,b never {GOOD}", "'a,b' is not a valid client name"),
        (f"a soon {GOOD}", "the time is neither"),
        (f"a 2027-13-01T00:00:00Z {GOOD}", "the time is neither"),
        ("a never sha256:00", "the hash is neither"),
        ("a never secret", "the hash is neither"),
        (f"a never scrypt:1000:8:1:{KEY}", "scrypt cannot have the cost 1000:8:1"),
        (f"a never scrypt:1048576:99:1:{KEY}", "scrypt cannot have the cost"),
        (f"a never scrypt:16384:8:99:{KEY}", "scrypt cannot have the cost"),
        (f"a never {GOOD} more", "not 4 words"),
    ],
)
def test_error_for_an_invalid_line_does_not_show_the_hash(tmp_path, line, complaint):
    path = tmp_path / "tokens"
    path.write_text(f"# comment\n\nok never {GOOD}\n{line}\n")
    with pytest.raises(TokenFileError) as error:
        tokens.read(path)
    assert f"{path} line 4: " in str(error.value) and complaint in str(error.value)
    assert "secret" not in str(error.value)


def test_missing_or_oversized_file_is_an_error(tmp_path):
    with pytest.raises(TokenFileError, match=r"cannot read .*: No such file"):
        tokens.read(tmp_path / "none")
    (tmp_path / "big").write_bytes(b"#" * (tokens.MAX_FILE_BYTES + 1))
    with pytest.raises(TokenFileError, match="has more than"):
        tokens.read(tmp_path / "big")


@pytest.mark.parametrize(
    ("name", "password", "complaint"),
    [
        ("ann", "short", "has 5 characters"),
        ("ann", "gr\u00f6\u00dfer als kurz", "printable ASCII"),
        ("ann", " with a blank before", None),
        ("ann", "with a blank behind ", "printable ASCII"),
        ("ann", "x" * 1100, "1 to 1024"),
        ("a:b", PASSWORD, "not a valid client name"),
        ("", PASSWORD, "not a valid client name"),
    ],
)
def test_invalid_passwords_and_names_are_rejected(name, password, complaint):
    if complaint is None:
        tokens.with_password(name, NEVER, password)
        return
    with pytest.raises(ValueError, match=complaint) as error:
        tokens.with_password(name, NEVER, password)
    assert password not in str(error.value)
