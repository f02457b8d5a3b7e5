"""`liftbridge stream edit` and `purge`, and the settings shown by `info`."""

from datetime import timedelta

import pytest
from calls import create, publish, publish_many, read_all
from cli_support import cli, on_terminal

from liftbridge.admin.formatting import size_text
from liftbridge.admin.values import duration, size
from liftbridge.proto import api_pb2
from liftbridge.util.formatting import duration_text

pytestmark = pytest.mark.quick


def offsets(stubs, name, partition=0):
    return [message.offset for message in read_all(stubs, name, partition)]


def filled(stubs, **fields):
    name = create(stubs, **fields)
    publish_many(stubs, name, [b"x"] * 10, ackPolicy=api_pb2.ALL)
    return name


@pytest.mark.one_address
def test_edit_prints_the_changed_settings(shared, stubs):
    name = create(stubs)
    done = cli(shared, "stream", "edit", name, "--retention-max-age", "7d", "--sync-policy", "interval")
    assert done.out == f"stream {name} is changed\n    retention-max-age 7d\n    sync-policy interval\n"
    done = cli(shared, "stream", "edit", name, "--reset", "sync-policy", "--no-compact-enabled", "--json")
    (document,) = done.documents
    assert document["settings"]["own"] == ["compact_enabled", "retention_max_age"]
    assert document["settings"]["retention_max_age"] == 7 * 86_400_000
    done = cli(shared, "stream", "edit", name, "--reset", "retention-max-age")
    assert "retention-max-age no limit (as the server has it)" in done.out


def test_edit_reports_only_what_it_has_changed(shared, stubs):
    name = create(stubs)
    same = "--retention-max-age", "7d", "--add-subject", f"more.{name}", "--reset", "dedup-window"
    assert "dedup-window" not in cli(shared, "stream", "edit", name, *same).out
    assert " is unchanged" in cli(shared, "stream", "edit", name, *same).out
    assert cli(shared, "stream", "edit", name, *same, "--json").documents[0]["changed"] is False
    done = cli(shared, "stream", "edit", name, *same, "--compression", "none")
    assert done.out == f"stream {name} is changed\n    compression none\n"  # it no longer follows the server


def test_invalid_edit_is_rejected(shared, stubs):
    name = create(stubs)
    assert "name a setting to change" in cli(shared, "stream", "edit", name, status=2).err
    assert "invalid choice: 'colour'" in cli(None, "stream", "edit", name, "--reset", "colour", status=2).err
    assert "more than the 1 replicas" in cli(shared, "stream", "edit", name, "--min-isr", "2", status=1).err


def test_info_shows_settings_with_their_source(shared, stubs):
    name = filled(stubs, partitions=2)
    cli(shared, "stream", "edit", name, "--retention-max-bytes", "10GiB")
    text = cli(shared, "stream", "info", name).out
    assert "\nretention-max-bytes\t10GiB\tstream\n" in text
    assert "\nretention-max-age\tno limit\tserver\n" in text
    (document,) = cli(shared, "stream", "info", name, "--json").documents
    assert document["settings"]["retention_max_bytes"] == 10 << 30
    filled_one, empty = document["partitions"]
    assert document["bytes"] == filled_one["bytes"] + empty["bytes"] > 0
    assert (filled_one["oldest_offset"], empty["oldest_offset"]) == (0, -1)
    assert 0 < filled_one["oldest_time"] <= filled_one["newest_time"]
    status, shown = on_terminal(shared, "stream", "info", name, NO_COLOR="1")
    assert status == 0
    assert "B (one replica)\n" in shown
    assert "one replica" not in text, "scripts read the size in a pipe"
    row = next(line for line in shown.splitlines() if line.lstrip().startswith("1 "))
    assert "-1" not in row, "people see no numbers where there are no messages"


@pytest.mark.one_address
def test_purge_removes_messages_before_an_offset_or_time(shared, stubs):
    name = filled(stubs, partitions=2)
    done = cli(shared, "stream", "purge", name, "--before", "4", "-p", "0", "--dry-run")
    assert done.out == "partition 0: 4 offsets would be removed, and the first one left is 4\n"
    assert offsets(stubs, name) == list(range(10))
    assert "4 offsets are removed" in cli(shared, "stream", "purge", name, "--before", "4").out
    assert offsets(stubs, name) == [4, 5, 6, 7, 8, 9]
    cli(shared, "stream", "purge", name, "--before", "2020-01-01T00:00:00Z")
    assert offsets(stubs, name) == [4, 5, 6, 7, 8, 9]
    (document,) = cli(shared, "stream", "purge", name, "--all", "--json").documents
    assert document["partitions"][0] == {"partition": 0, "first_offset": 10, "removed": 6}
    assert offsets(stubs, name) == []


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ((), "one of the arguments --before --all is required"),
        (("--all", "--before", "3"), "not allowed with"),
        (("--before", "latest"), "neither an offset nor a time"),
        (("--before", "soon"), "'soon' is not a position"),
    ],
)
def test_purge_without_a_valid_limit_is_rejected(arguments, text):
    assert text in cli(None, "stream", "purge", "x", *arguments, status=2).err


def test_purge_on_a_terminal_asks_for_confirmation(shared, stubs):
    name = filled(stubs)
    status, shown = on_terminal(shared, "stream", "purge", name, "--all", typed=b"no\n")
    assert (status, "Nothing was removed" in shown) == (1, True)
    assert len(offsets(stubs, name)) == 10
    assert on_terminal(shared, "stream", "purge", name, "--all", typed=b"y\n")[0] == 0
    publish(stubs, name)
    assert offsets(stubs, name) == [10]


def test_help_says_that_whole_files_are_deleted():
    text = " ".join(cli(None, "stream", "create", "--help").out.split())
    assert "Retention deletes whole segment files" in text


@pytest.mark.parametrize("text", ["1ms", "90s", "1h30m", "7d", "1d1ms"])
def test_printed_duration_is_parsed_to_the_same_value(text):
    assert duration(duration_text(duration(text))) == duration(text)
    assert duration_text(timedelta()) == "0s"


@pytest.mark.parametrize("text", ["1B", "1023B", "1KiB", "256MiB", "10GiB", "3TiB"])
def test_printed_size_equals_the_given_one(text):
    assert size_text(size(text.removesuffix("B") if text[-2].isdigit() else text)) == text
    assert size_text(1500) == "1.5KiB"
