"""`1M` could be a minute or a month: commands that delete data refuse it, and so does the server."""

import sys

import pytest

from liftbridge.broker.config import ConfigError, load
from liftbridge.cli.main import main
from liftbridge.util.quantities import ambiguity, parse_duration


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


def test_configuration_refuses_it_in_a_duration():
    with pytest.raises(ConfigError, match=r"streams\.retention\.max\.age: 6M .* 180d for months"):
        load(None, {}, {"LIFTBRIDGE_STREAMS_RETENTION_MAX_AGE": "6M"})
    assert load(None, {}, {"LIFTBRIDGE_CLUSTERING_ZONE": "1M"}).clustering.zone == "1M"
