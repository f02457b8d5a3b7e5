"""`subscribe` with filters that servers apply, `get`, and `--format`."""

import pytest
from calls import TIMEOUT, create, fresh
from cli_support import cli, on_terminal

from liftbridge.cli.messages.formats import message_format
from liftbridge.client import Message
from liftbridge.proto import api_pb2

ORDERS = [
    ("eu.paris", b"ann", b"one", {"paid": b"no"}),
    ("us.boston", b"bob", b"two", {}),
    ("eu.rome", b"ann", b"three", {"paid": b"yes"}),
    ("eu.paris", b"\xff", b"\x1b!", {"paid": b"a=b"}),
    ("us.boston", b"", b"five", {}),
]


@pytest.fixture(scope="module")
def orders(stubs):
    name = fresh()
    create(stubs, name, f"{name}.>")
    for subject, key, value, headers in ORDERS:
        request = api_pb2.PublishToSubjectRequest(
            subject=f"{name}.{subject}", key=key, value=value, headers=headers
        )
        stubs.PublishToSubject(request, timeout=TIMEOUT)
    return name


@pytest.mark.parametrize(
    ("flags", "offsets"),
    [
        (["--subject", "*.eu.*"], "023"),
        (["--subject", "*.eu.>", "--subject", "*.*.paris"], "023"),
        (["--subject", "*.eu.*", "--key", "ann", "--header", "paid=yes"], "2"),
        (["--subject", "*.eu.*", "--key-match", "^a"], "02"),
        (["--subject", "*.eu.*", "--last", "2"], "23"),
        (["--subject", "other"], ""),
        (["--key", ""], "4"),
        (["--header", "paid=a=b", "--header", "paid"], "3"),
        (["--header", "paid=no", "--header", "paid=yes"], ""),
    ],
)
def test_subscribe_prints_what_passes(shared, orders, flags, offsets):
    assert cli(shared, "subscribe", orders, "--until-end", "--format", "%o", *flags).out == offsets


def test_filters_work_in_reverse_and_in_groups(shared, orders):
    flags = ("--subject", "*.eu.*", "--format", "%o")
    assert cli(shared, "subscribe", orders, "--reverse", "--to", "1h ago", *flags).out == "320"
    group = ("--group", fresh(), "--count")
    assert cli(shared, "subscribe", orders, *group, "2", *flags).out == "02"
    assert cli(shared, "subscribe", orders, *group, "1", *flags).out == "3"


def test_get_prints_the_newest_value(shared, orders):
    assert cli(shared, "get", orders, "ann").out == "three\n"
    assert cli(shared, "get", orders, "ann", "--header", "paid=no").out == "one\n"
    assert cli(shared, "get", orders, "--subject", "*.*.paris").out == "\x1b!\n"
    assert cli(shared, "get", orders).out == "five\n"
    assert [each["offset"] for each in cli(shared, "get", orders, "bob", "--json").documents] == [1]
    status, shown = on_terminal(shared, "get", orders, "--subject", "*.*.paris")
    assert (status, "\x1b" in shown) == (0, False)


def test_errors_say_what_is_wrong(shared, orders):
    assert "no message with the key 'eve'" in cli(shared, "get", orders, "eve", status=3).err
    assert "none" in cli(shared, "get", "none", "ann", status=3).err
    for command in ("get", "subscribe"):
        assert "empty token" in cli(shared, command, orders, "--subject", "a.", status=2).err
        assert "'%z'" in cli(shared, command, orders, "--format", "%z", status=2).err
        assert "choose one" in cli(shared, command, orders, "--format", "%s", "--json", status=2).err


MESSAGE = Message(
    7, b"", b"%s\xff", 1_500_000_999, "orders", 2, "eu", "", {"b": b"2", "a": b"", "reply": b""}
)


@pytest.mark.parametrize(
    ("text", "printed"),
    [
        (r"%t[%p]@%o %u %T\n", b"orders[2]@7 eu 1500\n"),
        ("%k|%K|%s|%S|%R", b"|-1|%s\xff|3|\x00\x00\x00\x03"),
        ("%h", b"a=,b=2"),
        (r"±%%s\x25s\x00\t\\n", "±%s%s\0\t\\n".encode()),
        ("", b""),
    ],
)
def test_formats(text, printed):
    assert message_format(text)(MESSAGE) == printed


@pytest.mark.parametrize("text", ["%", "\\", r"\x1", r"\q", "%é"])
def test_wrong_formats(text):
    with pytest.raises(ValueError, match="it may have %s"):
        message_format(text)
