"""`liftbridge publish`: single messages, files, pipes and errors."""

import base64
import json
import os
import signal
import time

import pytest
from calls import NatsClient, create, fresh, partition_metadata, publish, read, read_all, until
from cli_support import NOBODY, cli, client_options, line_of, on_terminal, started
from harness import Server, freeze
from ports import free_port
from rounds import soak
from secured import Files
from servers import NO_FAILOVER, Servers

from liftbridge.admin.publishing.input_formats import MessageDefaults, key_separator
from liftbridge.client import sync

pytestmark = pytest.mark.quick

MANY = soak(4000, 100_000)
# --timeout would also limit the connection and the other requests, which have to succeed.
SHORT_ACK_TIMEOUT = client_options(ack_timeout=0.1)


def test_message_is_published_to_a_subject(shared, stubs):
    name = create(stubs, subject=(subject := fresh("subject") + ".*"))
    subject = subject.replace("*", "one")
    assert cli(shared, "publish", subject, "first", "--key", "k", "--header", "a=b=c").out == ""
    (document,) = cli(shared, "publish", subject, "second", "--json").documents
    assert (document["stream"], document["offset"], document["subject"]) == (name, 1, subject)
    first, second = read_all(stubs, name)
    assert (first.value, first.key, first.headers["a"]) == (b"first", b"k", b"b=c")
    assert (second.value, second.key) == (b"second", b"")


def test_terminal_output_names_the_stored_offset(shared, stubs):
    name = create(stubs)
    assert on_terminal(shared, "publish", name, "x") == (0, f"stored in {name} at offset 0\n")


def test_messages_that_are_not_stored_again_are_reported(shared, stubs):
    name = create(stubs)
    message = ("publish", "--stream", name, "--header", "Nats-Msg-Id=1")
    assert "duplicate" not in cli(shared, *message, "x", "--json").documents[0]
    (document,) = cli(shared, *message, "x", "--json").documents
    assert (document["offset"], document["duplicate"]) == (0, True)
    assert on_terminal(shared, *message, "x") == (0, f"stored before in {name} at offset 0\n")
    copied = "".join(f'{{"value": "x", "headers": {{"Nats-Msg-Id": "{each}"}}}}\n' for each in (1, 2, 2))
    done = cli(shared, "publish", "--stream", name, "--input", "json", stdin=copied.encode())
    assert done.err == (
        "liftbridge: 2 of 3 messages not stored again: the stream has messages with the same Nats-Msg-Id\n"
    )


def test_expected_offset_that_the_stream_would_ignore_is_refused(shared, stubs):
    name = create(stubs)
    done = cli(shared, "publish", "--stream", name, "x", "--expected-offset", "0", status=1)
    assert "--optimistic-concurrency-control" in done.err
    assert read_all(stubs, name) == []


def test_subject_without_stream_is_reported(shared):
    done = cli(shared, "publish", "nobody.listens", "x", prepare=SHORT_ACK_TIMEOUT, status=7)
    assert "no stream records the subject" in done.err
    assert cli(shared, "publish", "nobody.listens", "x", "--ack", "none").err == ""


def test_message_that_lacks_an_ack_for_want_of_followers_may_be_stored(tmp_path):
    with Servers(tmp_path, 3, NO_FAILOVER) as servers:
        with sync.connect(servers[0].address) as client:
            client.create_stream("orders", "shop.*", replication_factor=3)
            client.publish("orders", b"first")
            leader_id = client.stream("orders").partitions[0].leader
        (leader,) = (server for server in servers.all if server.server_id == leader_id)
        for server in servers.all:
            if server is not leader:
                server.kill()
        done = cli(leader, "publish", "shop.eu", stdin=b"x\n", prepare=SHORT_ACK_TIMEOUT, status=8)
    assert "may have been stored in stream 'orders'" in done.err and "1 perhaps stored" in done.err


def test_unknown_stream_is_reported_with_status_3(shared):
    done = cli(shared, "publish", "--stream", "nothing-of-the-kind", "x", status=3)
    assert "liftbridge stream list" in done.err


@pytest.mark.one_address
def test_partition_is_chosen_by_number_or_partitioner(shared, stubs):
    name = create(stubs, partitions=3)
    cli(shared, "publish", "--stream", name, "x", "--partition", "2")
    assert read_all(stubs, name, 2)[0].value == b"x"
    cli(shared, "publish", "--stream", name, "--partitioner", "round-robin", stdin=b"a\nb\nc\n")
    assert sorted(m.value for number in range(3) for m in read_all(stubs, name, number)) == [
        b"a",
        b"b",
        b"c",
        b"x",
    ]
    cli(
        shared,
        "publish",
        "--stream",
        name,
        "--partitioner",
        "key",
        "--key-separator",
        ":",
        stdin=b"k:1\nk:2\n",
    )
    keyed = [[m.value for m in read_all(stubs, name, number) if m.key == b"k"] for number in range(3)]
    assert sorted(keyed) == [[], [], [b"1", b"2"]]
    assert cli(shared, "publish", "--stream", name, "x", "-p", "3", status=3).err


@pytest.mark.soak
def test_all_lines_of_a_large_file_are_published(shared, stubs, tmp_path):
    name = create(stubs)
    lines = b"".join(b"message %090d\n" % number for number in range(MANY))
    file = tmp_path / "lines"
    file.write_bytes(lines)
    done = cli(shared, "publish", "--stream", name, "--file", str(file))
    assert (done.out, done.err) == ("", "")
    assert partition_metadata(stubs, name).newestOffset == MANY - 1
    assert cli(shared, "subscribe", name, "--until-end", "--raw").out.encode() == lines


@pytest.mark.soak
def test_large_piped_input_gets_an_ack_for_each_line(shared, stubs):
    name = create(stubs)
    lines = b"".join(b"%d\n" % number for number in range(MANY))
    documents = cli(shared, "publish", "--stream", name, "--json", stdin=lines).documents
    assert [document["offset"] for document in documents] == list(range(MANY))


def test_piped_input_is_not_read_while_nats_stalls(shared, stubs):
    """A suspended NATS server stalls a load-balance group, so writing into the pipe has to block."""
    name = create(stubs, group="workers")
    with started(shared, "publish", "--stream", name, "--timeout", "25") as process:
        os.set_blocking(process.stdin.fileno(), False)
        written = 0
        freeze(shared.nats_pid)
        try:
            line = b"x" * 1023 + b"\n"
            stuck = 0
            while stuck < 10 or written <= 1 << 20:
                try:
                    written += os.write(process.stdin.fileno(), line * 64)
                    stuck = 0
                except BlockingIOError:
                    stuck += 1
                    time.sleep(0.05)
                    assert stuck < 600, "it reads too little ahead"
                assert written < 256 << 20, "it reads on and on"
        finally:
            os.kill(shared.nats_pid, signal.SIGCONT)
        os.set_blocking(process.stdin.fileno(), True)
        process.stdin.write(b"x" * (1023 - written % 1024) + b"\n" if written % 1024 else b"")
        process.stdin.close()
        assert process.wait(60) == 0, process.stderr.read()
    assert partition_metadata(stubs, name).newestOffset + 1 == -(-written // 1024)


def test_lines_are_sent_without_waiting_for_more_input(shared, stubs):
    name = create(stubs)
    with started(shared, "publish", "--stream", name, "--json") as process:
        for number in range(3):
            process.stdin.write(b"line %d\n" % number)
            process.stdin.flush()
            assert json.loads(line_of(process.stdout))["offset"] == number
        process.send_signal(signal.SIGINT)
        assert process.wait(30) == 130
        note = json.loads(process.stderr.read())["note"]
        assert note == "interrupted: 3 stored, and perhaps some of the next messages"


def test_failure_is_reported_while_the_input_is_open(shared, stubs):
    name = create(stubs)
    with started(shared, "publish", "--stream", name, "--json") as process:
        process.stdin.write(b"one\n")
        process.stdin.flush()
        line_of(process.stdout)
        cli(shared, "stream", "readonly", name)
        process.stdin.write(b"two\n")
        process.stdin.flush()
        assert process.wait(30) == 9
        assert json.loads(process.stderr.read())["error"].startswith("message 2: ")


def test_failed_messages_are_counted(shared, stubs):
    name = create(stubs)
    big = b"x" * (2 << 20)
    done = cli(shared, "publish", "--stream", name, stdin=b"a\nb\n" + big + b"\n", status=1)
    assert "message 3: " in done.err
    assert "(2 stored, 1 not stored)" in done.err
    done = cli(shared, "publish", name, stdin=b"c\n" + big + b"\nd\n", status=1)
    assert "message 2: " in done.err
    assert [m.value for m in read_all(stubs, name)] == [b"a", b"b", b"c"]


@pytest.mark.parametrize(
    ("form", "data", "values"),
    [
        ("lines", b"a\n\nb", [b"a", b"b"]),
        ("lines", b"", []),
        ("lines", b"\xef\xbb\xbfa\r\nb\r\n\r\n", [b"a", b"b"]),
        ("lines", "ä\r\nb".encode(), ["ä".encode(), b"b"]),
        ("null", b"\xef\xbb\xbfa\r\nb\0\xff\0", [b"\xef\xbb\xbfa\r\nb", b"\xff"]),
        ("json", '[{"value": "ä"},\r\n{"value": "b"}]'.encode("utf-8-sig"), ["ä".encode(), b"b"]),
        ("whole", b"\xff\xfea\r\n", [b"\xff\xfea\r\n"]),
        ("whole", b"", [b""]),
    ],
)
def test_each_input_format_is_split_into_messages(shared, stubs, form, data, values):
    name = create(stubs)
    cli(shared, "publish", "--stream", name, "--input", form, "--file", "-", stdin=data)
    assert [m.value for m in read_all(stubs, name)] == values


def test_first_key_does_not_contain_the_byte_order_mark(shared, stubs):
    name = create(stubs)
    saved = b"\xef\xbb\xbfann:1\r\nbob:2\r\n"
    cli(shared, "publish", "--stream", name, "--key-separator", ":", stdin=saved)
    assert [(m.key, m.value) for m in read_all(stubs, name)] == [(b"ann", b"1"), (b"bob", b"2")]


def test_input_is_kept_exactly_or_converted_to_utf8(shared, stubs):
    name = create(stubs)
    cli(shared, "publish", "--stream", name, "--exact", stdin=b"\xef\xbb\xbfa\r\n\n\xff\n")
    assert [m.value for m in read_all(stubs, name)] == [b"\xef\xbb\xbfa\r", b"", b"\xff"]
    name = create(stubs)
    data = "un\ndeux\ncafé\n".encode("latin-1")
    done = cli(shared, "publish", "--stream", name, stdin=data, status=2)
    assert "standard input, line 3 is not UTF-8" in done.err
    assert "--encoding windows-1252" in done.err
    assert "(2 stored)" in done.err
    cli(shared, "publish", "--stream", name, "--encoding", "windows-1252", stdin=data)
    assert [m.value for m in read_all(stubs, name)][2:] == [b"un", b"deux", "café".encode()]


def test_input_with_only_carriage_returns_is_rejected(shared, stubs):
    name = create(stubs)
    done = cli(shared, "publish", "--stream", name, stdin=b"a\rb\r", status=2)
    assert "old Macs" in done.err
    cli(shared, "publish", "--stream", name, stdin=b"a\rb\nc")
    cli(shared, "publish", "--stream", name, "--exact", stdin=b"a\rb")
    assert [m.value for m in read_all(stubs, name)] == [b"a\rb", b"c", b"a\rb"]


def test_empty_input_and_skipped_lines_are_reported(shared, stubs, tmp_path):
    name = create(stubs)
    nothing = "has no messages: nothing was sent\n"
    assert cli(shared, "publish", name).err == f"liftbridge: standard input {nothing}"
    (tmp_path / "blank").write_bytes(b"\n  \r\n")
    done = cli(shared, "publish", "--stream", name, "--file", str(tmp_path / "blank"))
    assert done.err == (
        "liftbridge: 2 blank lines were skipped; --exact publishes them as empty messages\n"
        f"liftbridge: {tmp_path}/blank {nothing}"
    )


def test_verbose_publish_prints_each_stored_offset(shared, stubs):
    name = create(stubs, partitions=2)
    assert cli(shared, "publish", name, "-v", "x").out == f"stored in {name} at offset 0\n"
    done = cli(shared, "publish", "--stream", name, "-v", "-p", "1", stdin=b"a\nb\n")
    assert (done.out, done.err) == (
        f"stored in {name}, partition 1 at offset 0\nstored in {name}, partition 1 at offset 1\n",
        "",
    )


def test_stored_conditions_of_jetstream_are_dropped_but_new_ones_are_refused(shared, stubs):
    name = create(stubs)
    stored = b'{"value": "x", "headers": {"Nats-Expected-Stream": "other"}}'
    cli(shared, "publish", "--stream", name, "--input", "json", stdin=stored)
    done = cli(shared, "publish", "--stream", name, "y", "--header", "Nats-Expected-Stream=other", status=1)
    assert "Nats-Expected-" in done.err
    assert [set(message.headers) for message in read_all(stubs, name)] == [{"subject", "reply"}]


def test_key_chooses_the_partition(shared, stubs):
    name = create(stubs, partitions=4)
    assert cli(shared, "publish", "--stream", name, "one", "--key", "123456789").err == ""
    cli(shared, "publish", "--stream", name, "--key-separator", ":", stdin=b"123456789:two\n")
    assert [message.value for message in read_all(stubs, name, 2)] == [b"one", b"two"]


def test_stream_name_used_as_subject_is_reported(shared, stubs):
    name = create(stubs, subject=f"{fresh('subject')}.*")
    done = cli(shared, "publish", name, "x", prepare=SHORT_ACK_TIMEOUT, status=7)
    assert f"{name!r} is the name of a stream" in done.err
    assert "--stream" in done.err


def test_long_line_in_many_chunks_is_one_message(shared, stubs):
    name = create(stubs)
    long = b"y" * 700_000
    cli(shared, "publish", "--stream", name, stdin=b"a\n" + long + b"\nb\n")
    assert [m.value for m in read_all(stubs, name)] == [b"a", long, b"b"]


def test_json_output_of_subscribe_can_be_published(shared, stubs):
    name, copy = create(stubs), create(stubs)
    binary = bytes(range(256))
    publish(stubs, name, b"plain", key=b"k", headers={"h": b"v"})
    publish(stubs, name, binary, key=binary, headers={"b": binary})
    publish(stubs, name, "tab\tnewline\nümlaut\x1b[2J".encode())
    printed = cli(shared, "subscribe", name, "--until-end", "--json").out
    cli(shared, "publish", "--stream", copy, "--input", "json", stdin=printed.encode())

    def content(stream):
        return [
            (m.value, m.key, {k: v for k, v in m.headers.items() if k not in ("subject", "reply")})
            for m in read_all(stubs, stream)
        ]

    assert content(copy) == content(name)
    assert content(copy)[1] == (binary, binary, {"b": binary})


@pytest.mark.parametrize(
    ("line", "text"),
    [
        ("{", "docs/guides/command-line.md"),
        ("[1]", "not a JSON object"),
        ("{}", "there is no value"),
        ('{"value": 1}', "value must be a string"),
        ('{"value_base64": "?"}', "not valid base64"),
        ('{"value": "x", "colour": 1}', "no field 'colour'"),
        ('{"value": "x", "partition": -1}', "not a partition number"),
        ('{"value": "x", "headers": {"a": 1}}', "header 'a'"),
        ('{"value": "x", "headers": []}', "headers must be an object"),
        ('{"value": "\\ud800"}', "docs/guides/command-line.md"),
        ("[" * 100_000, "docs/guides/command-line.md"),
    ],
)
def test_invalid_json_message_is_rejected(shared, stubs, tmp_path, line, text):
    name = create(stubs)
    encoded = base64.b64encode(b"fine").decode()
    good = json.dumps({"value_base64": encoded})
    file = tmp_path / "input"
    file.write_text(f"{good}\n{line}\n")
    done = cli(shared, "publish", "--stream", name, "--input", "json", "--file", str(file), status=2)
    assert "line 2" in done.err
    assert text in done.err
    assert "(1 stored)" in done.err
    assert [m.value for m in read_all(stubs, name)] == [b"fine"]


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        (("s", "x", "--partition", "1"), "--partition requires --stream"),
        (("s", "x", "--expected-offset", "0"), "--expected-offset requires --stream"),
        (("s", "x", "--partitioner", "key"), "--partitioner requires --stream"),
        (("s", "x", "--file", "f"), "VALUE"),
        (("s", "--stream", "--expected-offset", "1"), "one message"),
        (("s", "--stream", "-p", "1", "--partitioner", "key"), "cannot be combined with --partitioner"),
        (("s", "--rate", "0"), "--rate 0"),
        (("s", "--rate", "nan"), "--rate nan"),
        (("s", "--key-separator", ""), "--key-separator"),
        (("s", "x", "--nats", "nats://u:secret@h"), "--nats-creds"),
        (("s", "x", "--nats", "nats://h", "--key", "k"), "cannot be combined with --stream"),
        (("s", "--file", "/nonexistent/f"), "/nonexistent/f"),
        (("s", "--file", "/"), "Is a directory"),
        (("s", "x", "--header", "novalue"), "NAME=VALUE"),
        (("s", "x", "--header", "a=1", "--header", "a=2"), "'a' has two values"),
        (("s", "x", "--header", "reply=me"), "sets the header 'reply' itself"),
        (("s", "--ack", "some"), "invalid choice"),
        ((), "required: name"),
    ],
)
def test_invalid_command_line_exits_with_status_2(shared, arguments, text):
    assert text in cli(shared, "publish", *arguments, status=2).err


@pytest.mark.parametrize(
    ("separator", "line"),
    [("\\t", b"k\tv"), ("\\x1f", b"k\x1fv"), ("\\", b"k\\v"), ("\\\\", b"k\\\\v")],
)
def test_key_separator_has_escapes(separator, line):
    message = MessageDefaults(separator=key_separator(separator)).outgoing(line, "line 1")
    assert (message.key, message.value) == (b"k", b"v")


def test_line_without_key_ends_the_command(shared, stubs):
    name = create(stubs)
    done = cli(shared, "publish", "--stream", name, "--key-separator", "=", stdin=b"a=1\nb\n", status=2)
    assert "line 2" in done.err


def test_rate_limit_is_not_exceeded(shared, stubs):
    """Message n is sent at least n / rate seconds after the start."""
    name = create(stubs)
    began = time.time_ns()
    cli(shared, "publish", "--stream", name, "--rate", "100", stdin=b"x\n" * 41)
    stored = read_all(stubs, name)
    assert len(stored) == 41
    assert stored[-1].timestamp - began >= 400_000_000


def test_messages_are_stored_with_each_ack_policy(shared, stubs):
    name = create(stubs)
    cli(shared, "publish", "--stream", name, "x", "--ack", "all")
    cli(shared, "publish", "--stream", name, "--ack", "none", stdin=b"y\nz\n")
    assert [m.value for m in read(stubs, name, 3)] == [b"x", b"y", b"z"]


def test_nats_flag_publishes_plain_messages(shared, stubs):
    name = create(stubs)
    with NatsClient(shared.nats_url) as client:
        heard = client.subscribe(name)
        cli(None, "publish", name, "plain", "--nats", shared.nats_url)
        assert heard.get(timeout=30).data == b"plain"
    assert read(stubs, name, 1)[0].value == b"plain"
    done = cli(None, "publish", name, "--nats", shared.nats_url, "--json", stdin=b"a\nb\n")
    assert done.documents == [{"subject": name, "sent": 2}]
    assert [m.value for m in read(stubs, name, 3)] == [b"plain", b"a", b"b"]
    assert (
        "is this the NATS server?"
        in cli(None, "publish", name, "x", "--nats", f"nats://{NOBODY}", status=5).err
    )


def test_nats_that_needs_a_login_is_reported_as_such(tmp_path):
    files = Files(tmp_path / "files")
    files.write_policy("p, joe, *, FetchMetadata")
    config = files.config(nats_embedded=True, nats_embedded_listen=free_port())
    with Server(tmp_path / "server", config, embedded=False) as server:
        done = cli(None, "publish", "s", "x", "--nats", server.nats_url, status=6)
    assert "--nats-creds" in done.err and "is this the NATS server" not in done.err


def test_progress_is_shown_on_a_terminal(shared, stubs, tmp_path):
    name = create(stubs)
    file = tmp_path / "lines"
    file.write_bytes(b"x\n" * 500)
    status, shown = on_terminal(shared, "publish", "--stream", name, "--file", str(file))
    assert status == 0
    assert "] 100%" in shown
    assert shown.endswith("500 stored\n")
    until(lambda: partition_metadata(stubs, name).newestOffset == 499)
