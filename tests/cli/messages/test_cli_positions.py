"""Start positions: the newest messages, Unix times and offsets."""

import time

import pytest
from calls import create, publish, publish_many, until
from cli_support import cli

DAY = 86_400


@pytest.fixture(scope="module")
def numbers(shared, stubs):
    """A stream of ten messages; those with an even number have a key."""
    name = create(stubs)
    for number in range(10):
        publish(stubs, name, b"%d" % number, key=b"even" if number % 2 == 0 else b"")
    return name


def read(server, *arguments, **options):
    done = cli(server, "subscribe", *arguments, "--until-end", "--raw", **options)
    return done.out.split(), done.err


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (("--last", "3"), "789"),
        (("--from", "-3"), "789"),
        (("--from=-3",), "789"),
        (("--last", "100"), "0123456789"),
        (("--last", "2", "--key", "even"), "68"),
        (("--last", "2", "--key", "nobody"), ""),
    ],
)
def test_last_flag_selects_the_newest_messages(shared, numbers, arguments, expected):
    assert read(shared, numbers, *arguments) == (list(expected), "")


def test_last_and_reverse_read_the_newest_messages_backwards(shared, numbers):
    assert cli(shared, "subscribe", numbers, "--reverse", "--last", "3", "--raw").out.split() == [
        "9",
        "8",
        "7",
    ]


def test_last_flag_on_an_empty_stream_prints_nothing(shared, stubs):
    assert read(shared, create(stubs), "--last", "3") == ([], "")


def test_last_flag_selects_the_newest_events(shared, stubs):
    name = create(stubs)
    cli(shared, "stream", "pause", name)
    until(lambda: "pause-stream" in cli(shared, "events", "--stream", name, "--until-end").out)
    done = cli(shared, "events", "--last", "1", "--op", "create-stream", "--until-end", "--json")
    assert [event["stream"] for event in done.documents] == [name]


def test_at_sign_marks_a_unix_time(shared, numbers):
    now = int(time.time())
    for begin in (now - DAY, 1000 * (now - DAY), 10**9 * (now - DAY), f"{now - DAY}.5"):
        assert len(read(shared, numbers, "--from", f"@{begin}")[0]) == 10
    assert cli(shared, "subscribe", numbers, "--to", f"@{now - DAY}").out == ""


@pytest.mark.parametrize("factor", [1, 1000, 10**9])
@pytest.mark.parametrize("flag", ["--from", "--to"])
def test_unix_time_without_at_sign_is_rejected(shared, numbers, flag, factor):
    """As an offset, it would make the server wait for ever."""
    moment = int(time.time()) * factor
    for more in ((), ("--all-partitions",)):
        done = cli(shared, "subscribe", numbers, flag, str(moment), *more, status=2)
        assert f"write {flag} @{moment}" in done.err
        assert done.out == ""


def test_start_offset_beyond_the_log_end_is_reported(shared, numbers):
    assert read(shared, numbers, "--from", "100") == (
        [],
        "liftbridge: offset 100 does not exist yet: the newest message has offset 9\n",
    )
    assert read(shared, numbers, "--from", "10") == ([], "")


def test_all_partitions_are_read_unless_an_offset_needs_one(shared, stubs):
    name = create(stubs, partitions=3)
    publish_many(stubs, name, [b"a", b"b"])
    publish_many(stubs, name, [b"c", b"d"], partition=2)
    assert read(shared, name) == (["a", "b", "c", "d"], "")
    for flag in ("--from", "--to"):
        assert "with --partition" in cli(shared, "subscribe", name, flag, "1", status=2).err
    assert read(shared, name, "--from", "1", "-p", "2") == (["d"], "")
    assert read(shared, name, "--from", "1", "-a") == (["b", "d"], "")
