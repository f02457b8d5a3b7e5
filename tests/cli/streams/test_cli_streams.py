"""Each action of `liftbridge stream`: its output and its errors."""

import json

import pytest
from calls import create, fresh, partition_metadata, publish, read_all, until
from cli_support import cli, line_of, on_terminal, started

from liftbridge.proto import api_pb2


def metadata(stubs, name):
    request = api_pb2.FetchMetadataRequest(streams=[name])
    (found,) = stubs.FetchMetadata(request, timeout=30).streamMetadata
    return found


def test_create_uses_the_name_as_default_subject(shared, stubs):
    name = fresh()
    done = cli(shared, "stream", "create", name)
    assert done.out == f"stream {name} records {name}\n"
    assert metadata(stubs, name).subject == name
    other = fresh()
    done = cli(shared, "stream", "create", other, "--subject", f"{other}.x", "--partitions", "3", "--json")
    assert done.documents == [{"stream": other, "subject": f"{other}.x", "partitions": 3}]
    assert (metadata(stubs, other).subject, len(metadata(stubs, other).partitions)) == (f"{other}.x", 3)


def test_create_if_not_exists_accepts_the_same_stream(shared):
    name = fresh()
    create = ("stream", "create", name, "--if-not-exists")
    assert cli(shared, *create, "--json").documents == [
        {"stream": name, "subject": name, "partitions": 1, "created": True}
    ]
    assert cli(shared, *create).out == f"stream {name} exists and records {name}\n"
    again = cli(shared, *create, "--partitions", "3", "--json")
    assert again.documents == [{"stream": name, "subject": name, "partitions": 1, "created": False}]
    assert "partitions: 1, not 3" in again.err
    assert "not 'other'" in cli(shared, *create, "--subject", "other", status=4).err


def test_settings_reach_the_server(shared, stubs):
    name = fresh()
    settings = (
        "--optimistic-concurrency-control",
        "--retention-max-messages",
        "5",
        "--segment-max-bytes",
        "4096",
    )
    cli(shared, "stream", "create", name, *settings, "--retention-max-age", "1h30m", "--compression", "lz4")
    cli(shared, "publish", "--stream", name, "a", "--expected-offset", "0")
    refused = cli(shared, "publish", "--stream", name, "b", "--expected-offset", "0", status=1)
    assert "incorrect expected offset" in refused.err


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        (("create", "x", "--partitions", "0"), "'0' is not an integer from 1"),
        (("create", "x", "--partitions", "99999999999"), "not an integer"),
        (("create", "x", "--retention-max-age", "soon"), "'soon' is not a duration"),
        (("create", "x", "--part", "2"), "did you mean --partitions?"),
        (("create",), "required: name"),
        (("pause", "x", "--partition", "-1"), "not an integer"),
        (("fly",), "invalid choice: 'fly'"),
        ((), "required: ACTION"),
    ],
)
def test_wrong_command_line_exits_with_2_and_names_the_help(arguments, text):
    done = cli(None, "stream", *arguments, status=2)
    assert text in done.err
    assert "--help`" in done.err
    assert done.out == ""


@pytest.mark.parametrize("flags", ["--subject {0}.a --subject {0}.b", "--subject {0}.a,{0}.b"])
def test_several_subjects_are_created_shown_and_edited(shared, flags):
    name = fresh()
    a, b, c = (f"{name}.{end}" for end in "abc")
    done = cli(shared, "stream", "create", name, *flags.format(name).split())
    assert done.out == f"stream {name} records {a}, {b}\n"
    assert f"subject  {a}\nsubject  {b}\n" in cli(shared, "stream", "info", name).out
    assert f"{a},{b}" in cli(shared, "stream", "list").out
    assert f"which stream {name!r} records" in cli(shared, "subscribe", b, status=3).err
    assert f"has no subject {c!r}" in cli(shared, "stream", "edit", name, "--remove-subject", c, status=3).err
    done = cli(shared, "stream", "edit", name, "--add-subject", c, "--remove-subject", b)
    assert done.out == f"stream {name} is changed\n    records {c}\n    records {b} no more\n"
    (info,) = cli(shared, "stream", "info", name, "--json").documents
    assert (info["subject"], info["more_subjects"]) == (a, [c])
    server_user, *_ = cli(shared, "nats-permissions", "--json").documents
    assert {a, b, c}.intersection(server_user["subscribe"]["allow"]) == {a, c}


def test_mirror_drops_no_subject_silently(shared):
    done = cli(shared, "mirror", "create", "m", "--from", "eu", "--subject", "a", "--subject", "b", status=2)
    assert "stream edit --add-subject" in done.err


def test_backups_and_copies_have_the_subjects(shared, tmp_path):
    name, file = fresh(), str(tmp_path / "backup")

    def more(stream):
        return cli(shared, "stream", "info", stream, "--json").documents[0].get("more_subjects")

    cli(shared, "stream", "create", name, "--subject", f"{name}.a,{name}.b")
    cli(shared, "backup", name, "-o", file)
    assert f"--subject {name}.a,{name}.b" in cli(shared, "stream", "copy", name, f"{name}-own").err
    assert more(f"{name}-own") is None
    cli(shared, "stream", "copy", name, f"{name}-two", "--subject", f"{name}.x", "--subject", f"{name}.y")
    assert more(f"{name}-two") == [f"{name}.y"]
    cli(shared, "stream", "delete", name)
    cli(shared, "restore", file)
    assert more(name) == [f"{name}.b"]


def test_create_with_an_existing_name_is_refused(shared):
    name = fresh()
    cli(shared, "stream", "create", name)
    done = cli(shared, "stream", "create", name, status=4)
    assert name in done.err
    assert "choose another name" in done.err
    assert done.err.count("\n") == 1


@pytest.mark.parametrize("action", ["info", "delete", "pause", "resume", "readonly"])
def test_unknown_stream_is_reported_with_status_3(shared, action):
    done = cli(shared, "stream", action, "nothing-of-the-kind", status=3)
    assert "liftbridge stream list" in done.err
    done = cli(shared, "stream", action, "nothing-of-the-kind", "--json", status=3)
    assert '"exit": 3' in done.err


def test_list_hides_internal_streams_by_default(shared, stubs):
    name = create(stubs, partitions=2)
    publish(stubs, name, b"x", partition=1)
    rows = [line.split("\t") for line in cli(shared, "stream", "list").out.splitlines()]
    assert [row[:5] for row in rows if row[0] == name] == [[name, name, "2", "1", "open"]]
    assert not [row for row in rows if row[0].startswith("__")]
    everything = cli(shared, "stream", "list", "--all", "--json").documents
    assert {"__cursors", "__activity", name} <= {document["stream"] for document in everything}


@pytest.mark.direct_only
def test_info_shows_offsets_and_leaders_of_partitions(shared, stubs):
    name = create(stubs, partitions=2)
    publish(stubs, name, b"x", partition=1)
    (document,) = cli(shared, "stream", "info", name, "--json").documents
    assert document["stream"] == name
    assert [entry["newest_offset"] for entry in document["partitions"]] == [-1, 0]
    assert document["partitions"][1]["leader"] == shared.server_id
    assert document["partitions"][1]["last_received"] > document["created"]
    text = cli(shared, "stream", "info", name).out
    assert text.startswith(f"stream   {name}\n")
    assert "\n1\t0\t0\topen\t" in text


def test_pause_and_resume_apply_to_the_given_partitions(shared, stubs):
    name = create(stubs, partitions=3)
    publish(stubs, name, b"x", partition=1)
    assert cli(shared, "stream", "pause", name, "-p", "1", "-p", "2").out == (
        f"partitions 1, 2 of stream {name} are paused\n"
    )
    assert [metadata(stubs, name).partitions[number].paused for number in range(3)] == [False, True, True]
    assert cli(shared, "stream", "resume", name, "-p", "1", "--json").documents == [
        {"stream": name, "partitions": [1], "resumed": [1]}
    ]
    assert [metadata(stubs, name).partitions[number].paused for number in range(3)] == [False, False, True]
    assert cli(shared, "stream", "resume", name).out == f"stream {name} is resumed\n"
    assert "nothing" in cli(shared, "stream", "resume", name).out
    assert not [number for number in range(3) if metadata(stubs, name).partitions[number].paused]
    assert [len(read_all(stubs, name, number)) for number in range(3)] == [0, 1, 0]
    assert "no partition 7" in cli(shared, "stream", "resume", name, "-p", "7", status=3).err


def test_resuming_one_partition_resumes_all_with_resume_all(shared, stubs):
    name = create(stubs, partitions=2)
    cli(shared, "stream", "readonly", name)
    cli(shared, "stream", "pause", name, "--resume-all")
    cli(shared, "stream", "resume", name, "-p", "0")
    assert not any(partition.paused for partition in metadata(stubs, name).partitions.values())


def test_readonly_stream_refuses_messages_until_switched_off(shared, stubs):
    name = create(stubs)
    assert cli(shared, "stream", "readonly", name).out == f"stream {name} is read-only\n"
    done = cli(shared, "publish", "--stream", name, "x", status=9)
    assert "--off" in done.err
    assert "readonly" in cli(shared, "stream", "list").out
    assert cli(shared, "stream", "readonly", name, "--off").out == f"stream {name} is writable\n"
    cli(shared, "publish", "--stream", name, "x")
    assert partition_metadata(stubs, name).newestOffset == 0


def test_delete_removes_the_stream(shared, stubs):
    name = create(stubs)
    assert cli(shared, "stream", "delete", name).out == f"stream {name} is deleted\n"
    assert metadata(stubs, name).error == api_pb2.StreamMetadata.UNKNOWN_STREAM


def test_delete_on_a_terminal_asks_for_confirmation(shared, stubs):
    name = create(stubs)
    status, shown = on_terminal(shared, "stream", "delete", name, typed=b"no\n")
    assert (status, "Nothing was deleted" in shown) == (1, True)
    assert metadata(stubs, name).error == api_pb2.StreamMetadata.OK
    status, shown = on_terminal(shared, "stream", "delete", name, typed=b"y\n")
    assert (status, "is deleted" in shown) == (0, True)
    other = create(stubs)
    assert on_terminal(shared, "stream", "delete", other, "--yes")[0] == 0


def test_table_on_a_terminal_has_headings_and_respects_no_color(shared, stubs):
    name = create(stubs)
    status, shown = on_terminal(shared, "stream", "list")
    assert status == 0
    head = next(line for line in shown.splitlines() if "STREAM" in line)
    assert head.startswith("\x1b[1mSTREAM ")
    assert any(line.startswith(f"{name} ") for line in shown.splitlines())
    assert "\x1b" not in on_terminal(shared, "stream", "list", NO_COLOR="1")[1]
    assert "\x1b" not in on_terminal(shared, "stream", "list", TERM="dumb")[1]


def test_top_shows_rates(shared, stubs):
    name = create(stubs)
    publish(stubs, name)
    documents = cli(shared, "top", "--count", "2", "--interval", "0.05", "--json").documents
    mine = [document for document in documents if document["stream"] == name]
    assert [(entry["messages"], entry["rate"], entry["state"]) for entry in mine] == [(1, 0, "open")] * 2
    assert "__cursors" not in {document["stream"] for document in documents}
    rows = cli(shared, "top", "-n", "1", "-i", "0.05", "--sort", "name").out.splitlines()
    names = [row.split("\t")[0] for row in rows]
    assert name in names
    assert names == sorted(names)


def test_top_counts_messages_during_its_interval(shared, stubs):
    name = create(stubs)
    with started(shared, "top", "--interval", "0.05", "--json") as process:

        def rate():
            """Read a whole sample, so that the test catches up when `top` is far ahead."""
            publish(stubs, name)
            while (document := json.loads(line_of(process.stdout)))["stream"] != name:
                pass
            return document["rate"] > 0

        until(rate)
        process.send_signal(2)
        assert process.wait(30) == 0


def test_top_restores_the_terminal(shared):
    status, shown = on_terminal(shared, "top", "--count", "2", "--interval", "0.05")
    assert status == 0
    assert shown.startswith("\x1b[?1049h")
    assert shown.endswith("\x1b[?1049l")
    assert "messages a second" in shown
