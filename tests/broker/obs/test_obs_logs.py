"""Logging: one line per record, levels and switches."""

import io
import json
import logging
import os
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from liftbridge.broker.obs import logs

LINE = re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{6}Z (DEBUG|INFO |WARN |ERROR|FATAL) \S+: .*\n")
NAMES = ("", logs.ROOT, logs.RAFT, logs.NATS_SERVER, logs.RECOVERY)


@pytest.fixture(autouse=True)
def _restored() -> Iterator[None]:
    """Puts levels and handlers back."""
    levels = {name: logging.getLogger(name).level for name in NAMES}
    handlers = list(logging.getLogger().handlers)
    yield
    logging.getLogger().handlers[:] = handlers
    for name, level in levels.items():
        logging.getLogger(name).setLevel(level)


def heard(stream: io.StringIO, *names: str) -> list[str]:
    """Log to each logger at every level, and return the output as logger and level."""
    stream.seek(0)
    stream.truncate()
    for name in names:
        for level in (logging.DEBUG, logging.INFO, logging.WARNING, logging.ERROR):
            logging.getLogger(name).log(level, "x")
    return [f"{line.split()[2].rstrip(':')} {line.split()[1]}" for line in stream.getvalue().splitlines()]


@pytest.mark.parametrize(
    ("level", "words"),
    [
        ("debug", ["DEBUG", "INFO", "WARN", "ERROR"]),
        ("info", ["INFO", "WARN", "ERROR"]),
        ("warn", ["WARN", "ERROR"]),
        ("error", ["ERROR"]),
    ],
)
def test_log_level_hides_lower_levels(level: str, words: list[str]) -> None:
    stream = io.StringIO()
    logs.setup(level, stream=stream)
    assert heard(stream, "liftbridge.rpc") == [f"liftbridge.rpc {word}" for word in words]


def test_disabled_loggers_and_libraries_still_log_warnings() -> None:
    stream = io.StringIO()
    logs.setup("debug", stream=stream)
    names = (logs.RAFT, logs.NATS_SERVER, logs.RECOVERY, "some.library")
    assert heard(stream, *names) == [f"{name} {word}" for name in names for word in ("WARN", "ERROR")]
    logs.setup("error", stream=stream)
    assert heard(stream, *names) == [f"{name} ERROR" for name in names]


@pytest.mark.parametrize(
    ("switch", "name"), [("raft", logs.RAFT), ("nats", logs.NATS_SERVER), ("recovery", logs.RECOVERY)]
)
def test_each_switch_enables_its_own_logger(switch: str, name: str) -> None:
    stream = io.StringIO()
    logs.setup("info", stream=stream, **{switch: True})
    for other in (logs.RAFT, logs.NATS_SERVER, logs.RECOVERY):
        assert (f"{other} INFO" in heard(stream, other)) == (other == name)


def test_record_with_line_breaks_is_one_line() -> None:
    stream = io.StringIO()
    logs.setup("info", stream=stream)
    log = logging.getLogger("liftbridge.x")
    log.info("two\nlines\r\x1b[31m\u2028 %s", "and\nan argument")
    try:
        raise ValueError("first\nsecond")
    except ValueError:
        log.exception("failed")
    log.warning("where", stack_info=True)
    lines = stream.getvalue().splitlines(keepends=True)
    assert len(lines) == 3
    assert all(LINE.fullmatch(line) for line in lines)
    assert r"two\nlines\r\x1b[31m\u2028 and\nan argument" in lines[0]
    assert "Traceback" in lines[1] and "ValueError: first" in lines[1]


@pytest.mark.parametrize(
    "mark",
    [
        "\u202e",
        "\u200f",
        "\u061c",
        "\u2067",
        "\u200b",
        "\u2060",
        "\ufeff",
        "\u00ad",
        "\u3164",
        "\U000e0041",
        "\x85",
    ],
)
def test_invisible_characters_are_escaped(mark: str) -> None:
    """A right-to-left mark would change how the line is displayed."""
    stream = io.StringIO()
    logs.setup("info", stream=stream)
    logging.getLogger("liftbridge.x").info("client 'gpj%sexe' Grüße, 日本 ☃", mark)
    assert mark not in stream.getvalue()
    assert mark.encode("unicode_escape").decode() in stream.getvalue()
    assert "Grüße, 日本 ☃" in stream.getvalue()


def test_a_second_setup_replaces_the_first() -> None:
    first, second = io.StringIO(), io.StringIO()
    others = list(logging.getLogger().handlers)
    logs.setup("info", stream=first)
    logs.setup("info", stream=second)
    logging.getLogger("liftbridge.x").info("once")
    assert first.getvalue() == "" and second.getvalue().count("once") == 1
    assert [handler for handler in logging.getLogger().handlers if handler in others] == others


def test_json_log_has_one_object_per_line_with_unchanged_text() -> None:
    stream = io.StringIO()
    logs.setup("info", form="json", stream=stream)
    log = logging.getLogger("liftbridge.x")
    log.warning("two\nlines\u2028 of %s", "Jürgen \u202e")
    try:
        raise ValueError("first\nsecond")
    except ValueError:
        log.exception("failed")
    log.info("where", stack_info=True)
    assert stream.getvalue().isascii()
    told, failed, where = map(json.loads, stream.getvalue().split("\n")[:-1])
    assert re.fullmatch(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{6}Z", told.pop("time"))
    assert told == {
        "level": "warn",
        "logger": "liftbridge.x",
        "message": "two\nlines\u2028 of Jürgen \u202e",
    }
    assert failed["level"] == "error" and failed["exception"].endswith("ValueError: first\nsecond")
    assert "test_obs_logs.py" in where["stack"]


@pytest.mark.parametrize("form", ["text", "json"])
def test_systemd_journal_lines_have_priorities(
    form: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with (tmp_path / "journal").open("w+") as journal, (tmp_path / "file").open("w+") as file:
        status = os.fstat(journal.fileno())
        monkeypatch.setenv("JOURNAL_STREAM", f"{status.st_dev}:{status.st_ino}")
        for stream in (journal, file):
            logs.setup("info", form=form, stream=stream)
            for level in (logging.INFO, logging.WARNING, logging.ERROR, logging.CRITICAL):
                logging.getLogger("liftbridge.x").log(level, "x")
            stream.seek(0)
        assert [line[:3] for line in journal] == ["<6>", "<4>", "<3>", "<2>"]
        assert not any(line.startswith("<") for line in file)
