"""The file of `liftbridge apply`: each value is read as it was meant, or refused with its line."""

from datetime import timedelta

import pytest
from hypothesis import given
from hypothesis import strategies as st

from liftbridge.admin.declared.cluster_file import read_cluster_file
from liftbridge.admin.declared.yaml_nodes import MistakesError
from liftbridge.admin.streams.setting_values import (
    parse_queue_setting,
    parse_setting,
    queue_setting_text,
    setting_text,
)
from liftbridge.protocol.grants import Grant
from liftbridge.protocol.queue_settings import MAX_RETRY_DELAY_MS, QUEUE_SETTINGS
from liftbridge.protocol.stream_settings import SETTINGS

STREAM = "streams:\n  s:\n    "


def mistakes(text):
    with pytest.raises(MistakesError) as raised:
        read_cluster_file(text)
    return raised.value.mistakes


def test_names_stay_text_and_values_get_the_type_of_their_key():
    file = read_cluster_file(
        "---\nstreams:\n  no:\n  010: {subject: [on, '*.a,b'], keyed: No}\n"
        "  1:30:\n    subject: a.>, b\n    retention-max-age: 1h30m\n"
        "    queues: {1e3: {retry-delay: 250ms}}\n"
        "mirrors: {m: {from: eu}}\n"
        "grants:\n  off:\n  - {role: consume, stream: [no, 'a.*'], group: 1.10}\n---\n"
    )
    assert list(file.streams) == ["no", "010", "1:30", "m"]
    assert (file.streams["010"].subjects, file.streams["010"].settings) == (("on", "*.a,b"), {"keyed": False})
    timed = file.streams["1:30"]
    assert (timed.subjects, timed.settings) == (("a.>", "b"), {"retention_max_age": timedelta(minutes=90)})
    assert timed.queues == {"1e3": {"retry_delay": 0.25}}
    assert (file.streams["m"].source, file.streams["m"].source_stream) == ("eu", "m")
    assert file.grants == [Grant("off", "consume", "no", "1.10"), Grant("off", "consume", "a.*", "1.10")]


@pytest.mark.parametrize(
    ("text", "line", "cause"),
    [
        ("# nothing\n", 1, "the file is empty"),
        ("stream: {}", 1, "did you mean streams?"),
        ("streams:\n- name: s", 2, "without dashes"),
        ("streams:\n  s:\n  s:", 3, "line 2 has it too"),
        ("streams:\n  s:\n  partitions: 3", 3, "check its indentation"),
        ("streams:\n  s:\n  queues:\n    g: {ordered: true}", 4, "has no key 'g'"),
        ("streams:\n  s:\nmirrors:\n  s: {from: eu}", 4, "both a stream and a mirror"),
        ("streams:\n  a b:", 2, "characters other than"),
        ("streams:\n  __cursors:", 2, "reserved"),
        ("streams:\n  null:", 2, "put it in quotes"),
        ("streams:\n\ts:", 2, "spaces instead of tabs"),
        ("streams: {}\n---\ngrants: {}", 2, "a second document"),
        ("streams:\n  a: &same {}\n  b: *same", 2, "aliases"),
        ("streams:\n  é\x07:", 2, "does not allow the character '\\x07'"),
        ("streams: " + "[" * 20 + "]" * 20, 1, "levels deep"),
        ("mirrors:\n  m:", 2, "needs the key `from`"),
        ("mirrors:\n  m: {from: eu, partitions: 2}", 2, "has no key 'partitions'"),
        (STREAM + "<<: {keyed: true}", 3, "has no key '<<'"),
        (STREAM + "partitions: 1\n    partitions: 2", 4, "line 3 has it too"),
        (STREAM + "partitions: 010", 3, "octal"),
        (STREAM + "partitions: !!int 3", 3, "tags"),
        (STREAM + "partitions: [3]", 3, "one value"),
        (STREAM + "partitions:3", 3, "`key: value`"),
        (STREAM + "retention_max_age: 7d", 3, "did you mean retention-max-age?"),
        (STREAM + "retention-max-age:", 3, "the value is missing"),
        (STREAM + "retention-max-age: 1:30", 3, "not a duration"),
        (STREAM + "retention-max-age: 30", 3, "needs a unit"),
        (STREAM + "retention-max-age: 6M", 3, "minutes or months"),
        (STREAM + "retention-max-bytes: 010", 3, "not a size"),
        (STREAM + "retention-max-messages: 1,000", 3, "not an integer"),
        (STREAM + "compression: no", 3, "none, lz4, zstd"),
        (STREAM + "keyed: 1", 3, "neither true nor false"),
        (STREAM + "subject: *.eu", 3, "needs quotes"),
        (STREAM + "subject: >\n    keyed: true", 3, "needs quotes"),
        (STREAM + "group: a\n      - b", 3, "continues in line 4"),
        (STREAM + "subject: []", 3, "none of them empty"),
        (STREAM + "subject:\n    - a\n    - b..c", 5, "empty token"),
        (STREAM + "subject: a.>\n    partitions: 2", 2, "ends in '>'"),
        (STREAM + "durability: replicated\n    replication-factor: 1", 4, "raises one replica"),
        (STREAM + "queues: {g: {max-deliver: 0}}", 3, "from 1 to"),
        (STREAM + "queues: {g: {retry-delay: 8d}}", 3, "from 1ms to 7d"),
        (STREAM + "queues: {g: {retry-delay: 1h, max-retry-delay: 1s}}", 3, "would shorten it"),
        ("grants:\n  c: admin", 2, "must be a list"),
        ("grants:\n  c:\n  - stream: s", 3, "needs the key `role`"),
        ("grants:\n  c:\n  - role: read\n    stream: s", 3, "there is no role 'read'"),
        ("grants:\n  c:\n  - role: consume\n    stream: s\n    group:", 5, "none of them empty"),
        (f"grants:\n  c:\n  - {{role: work, stream: {[*range(999)]}, group: {[*range(999)]}}}", 3, "at most"),
    ],
    ids=lambda value: value[:50] if isinstance(value, str) else None,
)
def test_mistake_has_its_line_and_cause(text, line, cause):
    (found,) = mistakes(text)
    assert (found.line, cause in found.cause) == (line, True), found


def test_all_mistakes_are_reported_in_the_order_of_their_lines():
    text = "grants:\n  c: x\n" + STREAM + "partitions: x\n    colour: red\n  t: {keyed: maybe}"
    assert [each.line for each in mistakes(text)] == [2, 5, 6, 7]


@given(st.integers(0, 2**43), st.sampled_from([1, 1000, 1024, 10**6]), st.integers(1, MAX_RETRY_DELAY_MS))
def test_written_values_are_read_exactly(number, unit, milliseconds):
    size, age = SETTINGS["retention_max_bytes"], SETTINGS["retention_max_age"]
    for setting, value in (size, number * unit), (age, timedelta(milliseconds=number)):
        assert parse_setting(setting, setting_text(setting, value)) == value
    delay = QUEUE_SETTINGS["retry_delay"]
    assert parse_queue_setting(delay, queue_setting_text(delay, milliseconds / 1000)) == milliseconds / 1000
