"""Import of the messages of a partition: copied fields, damage and interruptions."""

from __future__ import annotations

import pytest
from imported_partitions import copied, records
from original_files import SECOND, Message, encode_message, write_segment

from liftbridge.importing import messages
from liftbridge.importing.messages import count_messages


def test_imported_messages_keep_all_fields(tmp_path):
    written = [
        Message(b"value", b"key", {"a": b"1", "b": b"\xff\0"}, b"shop.orders", b"inbox.7"),
        Message(b"", None),
        Message(None, b""),
        Message(b"v" * 300_000, b"k" * 70_000, {"long" * 100: b"h" * 40_000}),
    ]
    write_segment(tmp_path / "old", 0, written)
    copy, reports, found = copied(tmp_path / "old", tmp_path / "new")
    assert (copy.count, reports, found) == (4, [], (0, 4))
    for offset, (record, message) in enumerate(zip(records(tmp_path / "new"), written, strict=True)):
        assert (record.offset, record.timestamp) == (offset, SECOND + offset * 1000)
        assert (record.key, record.value) == (message.key, message.value)
        assert (record.subject, record.reply) == (message.subject, message.reply)
        assert dict(record.headers) == message.headers


def test_missing_offsets_stay_unused(tmp_path):
    old = tmp_path / "old"
    write_segment(old, 100, [Message(b"%d" % offset, offset=offset) for offset in (103, 104, 110)])
    write_segment(old, 200, [Message(b"%d" % offset, offset=offset) for offset in (200, 250)])
    write_segment(old, 3_000_000_000, [Message(b"3000000000")])
    write_segment(old, 6_500_000_000, [])
    copy, reports, found = copied(old, tmp_path / "new")
    assert (copy.count, reports, found) == (6, [], (100, 6_500_000_000))
    assert [(record.offset, record.value) for record in records(tmp_path / "new")] == [
        (offset, b"%d" % offset) for offset in (103, 104, 110, 200, 250, 3_000_000_000)
    ]
    assert count_messages(tmp_path / "new") == 6


def test_names_that_are_not_utf8_are_converted(tmp_path):
    write_segment(tmp_path / "old", 0, [Message(b"v", None, {"\udcff": b"\xff"}, b"a.\xfe")])
    copy, _, _ = copied(tmp_path / "old", tmp_path / "new")
    (record,) = records(tmp_path / "new")
    assert (record.subject.decode(), record.headers) == ("a.\ufffd", (("\ufffd", b"\xff"),))
    assert copy.altered == 2


@pytest.mark.parametrize("at", [0, 30, 70], ids=["offset", "checksum", "value"])
def test_damage_loses_only_the_damaged_message(tmp_path, at):
    path = write_segment(tmp_path / "old", 0, [Message(b"%04d" % number * 10) for number in range(9)])
    write_segment(tmp_path / "old", 9, [Message(b"last")])
    content = bytearray(path.read_bytes())
    content[len(encode_message(0, Message(b"0000" * 10))) * 4 + at] ^= 0x7F
    path.write_bytes(content)
    copy, reports, found = copied(tmp_path / "old", tmp_path / "new")
    assert [record.offset for record in records(tmp_path / "new")] == [0, 1, 2, 3, 5, 6, 7, 8, 9]
    assert (copy.damaged, copy.count, found) == (1, 9, (0, 10))
    assert "after offset 3" in reports[0]


def test_unfinished_last_message_is_reported(tmp_path):
    path = write_segment(tmp_path / "old", 0, [Message(b"one"), Message(b"two")])
    path.write_bytes(path.read_bytes()[:-3])
    copy, reports, found = copied(tmp_path / "old", tmp_path / "new")
    assert (copy.count, copy.damaged, found) == (1, 1, (0, 1))
    assert "the file ends within a message" in reports[0]


def test_message_longer_than_the_window(tmp_path, monkeypatch):
    monkeypatch.setattr(messages, "WINDOW_BYTES", 1000)
    write_segment(tmp_path / "old", 0, [Message(b"x" * size) for size in (10, 5000, 900, 999, 1001, 1)])
    copy, reports, _ = copied(tmp_path / "old", tmp_path / "new")
    assert (copy.count, reports) == (6, [])
    assert [len(record.value) for record in records(tmp_path / "new")] == [10, 5000, 900, 999, 1001, 1]


def test_interrupted_copy_continues(tmp_path, monkeypatch):
    monkeypatch.setattr(messages, "SYNC_BYTES", 2000)
    monkeypatch.setattr(messages, "BATCH_BYTES", 500)
    for base in range(0, 100, 10):
        write_segment(tmp_path / "old", base, [Message(b"%d " % base * 50) for _ in range(10)])
    copy, _, found = copied(tmp_path / "old", tmp_path / "new", stop=True)
    assert 0 < found[1] < 100
    copy, _, found = copied(tmp_path / "old", tmp_path / "new")
    assert (copy.count, found, count_messages(tmp_path / "new")) == (100, (0, 100), 100)
    assert [record.value for record in records(tmp_path / "new")] == [
        b"%d " % (offset - offset % 10) * 50 for offset in range(100)
    ]
