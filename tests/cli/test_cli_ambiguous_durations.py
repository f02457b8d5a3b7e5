"""`1M` could be a minute or a month: commands that delete data refuse it, and the server warns of it."""

import sys

import pytest

from liftbridge.broker.config import load
from liftbridge.cli.main import main
from liftbridge.util.quantities import MINUTE, ambiguity, parse_duration


@pytest.mark.parametrize("text", ["1M", "+6M", "1.5M", ".5M", "1M15d", "1M2W"])
def test_minutes_that_could_be_months_are_refused_only_for_deleting(text):
    assert parse_duration(text) > 0
    with pytest.raises(ValueError, match="minutes or months"):
        parse_duration(text, deletes=True)


@pytest.mark.parametrize("text", ["1m", "7D", "250MS", "1H30M", "1d30M", "5M30S", "0M", "0"])
def test_other_durations_are_not_in_doubt(text):
    assert not ambiguity(text)
    assert parse_duration(text, deletes=True) == parse_duration(text)


@pytest.mark.parametrize(
    "command",
    [
        ["backup", "audit", "-o", "backups", "--keep-for", "1M"],
        ["stream", "purge", "audit", "--yes", "--before", "1M ago"],
        ["stream", "create", "audit", "--retention-max-age", "1M"],
        ["stream", "edit", "audit", "--retention-max-age", "1M"],
        ["stream", "copy", "audit", "copy", "--retention-max-age", "1M"],
        ["restore", "audit.backup", "--retention-max-age", "1M"],
        ["mirror", "create", "audit", "--retention-max-age", "1M"],
    ],
    ids=lambda command: " ".join(command[:2]),
)
def test_command_that_deletes_refuses_before_it_connects(command, capsys, monkeypatch):
    monkeypatch.setattr("sys.argv", ["liftbridge", *command])
    with pytest.raises(SystemExit) as refusal:
        sys.exit(main())
    assert refusal.value.code == 2
    assert "write 1m for minutes, or 30d for months" in capsys.readouterr().err


def test_configuration_keeps_its_meaning_with_a_warning():
    config = load(
        None, {}, {"LIFTBRIDGE_STREAMS_RETENTION_MAX_AGE": "6M", "LIFTBRIDGE_CLUSTERING_ZONE": "1M"}
    )
    assert config.streams.retention_max_age == 6 * MINUTE
    (warning,) = config.warnings
    assert "streams.retention.max.age: 6M" in warning and "180d for months" in warning
