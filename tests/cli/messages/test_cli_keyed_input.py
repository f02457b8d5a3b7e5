"""Input reaches a keyed stream with its keys and its text, or the command says what is missing."""

import pytest
from calls import fresh, read_all
from cli_support import cli

EVENT = '{"order": 17, "cents": 12.50, "note": "é, }"}'


@pytest.fixture(name="stream")
def _stream(shared):
    cli(shared, "stream", "create", name := fresh(), "--keyed")
    return name


@pytest.mark.parametrize(
    ("text", "flags"),
    [
        (f"{EVENT}\r\n", ["--key-column", "order"]),
        (f"[{EVENT}]", ["--key-column", "order"]),
        (f'{{ "value" : {EVENT} , "key": "17"}}', []),
    ],
)
def test_json_event_keeps_its_text(shared, stubs, stream, text, flags):
    assert not cli(shared, "publish", "-s", stream, "--input", "json", *flags, stdin=text.encode()).err
    assert [(each.key, each.value.decode()) for each in read_all(stubs, stream)] == [(b"17", EVENT)]


@pytest.mark.parametrize("text", [b"{}", b'{"id": null}', b'{"id": [1]}'])
def test_json_event_without_its_key_is_refused(shared, stream, text):
    done = cli(shared, "publish", "-s", stream, "--input", "json", "--key-column", "id", stdin=text, status=2)
    assert "line 1: --key-column needs" in done.err


@pytest.mark.parametrize("flags", [[], ["-s"], ["-s", "--input", "csv"]])
def test_missing_keys_are_reported_once(shared, stream, flags):
    assert cli(shared, "publish", stream, *flags, stdin=b"a,b\n1,2\n3,4\n").err.count("without a key") == 1


def test_pipe_reports_that_it_splits_appends(shared, stream):
    cli(shared, "append", stream, "ann", "1", "2", "3")
    dump = cli(shared, "subscribe", stream, "--until-end", "--json").out.encode()
    assert cli(shared, "publish", "-s", stream, "--input", "json", stdin=dump).err.count("stream copy") == 1


def test_dash_is_not_taken_for_a_message_silently(shared, stream):
    for command in ("append", stream, "ann"), ("publish", stream):
        assert "standard input" in cli(shared, *command, "-", stdin=b"event\n").err
