"""The C core for tables agrees with protobuf and with Python's `json`, and reads nothing beyond its input."""

from __future__ import annotations

import base64
import ctypes
import json
import math
import mmap
import random
from contextlib import suppress
from datetime import datetime, timedelta, timezone

import pyarrow as pa
import pytest
from google.protobuf.message import DecodeError
from hypothesis import given, settings
from hypothesis import strategies as st
from rounds import soak

from liftbridge.client.arrow.columns import TableColumnSpec, columns_of, of_schema
from liftbridge.client.arrow.inference import JsonTypeInferrer
from liftbridge.client.values import nanoseconds_of
from liftbridge.native._table import (
    ArrowBatchBuilder,
    FilterRules,
    PartitionScanCursor,
    frames_of_backup,
    stream_capsule,
)
from liftbridge.proto import api_pb2, backup_pb2
from liftbridge.protocol.grpc_messages import message_frame
from liftbridge.protocol.subjects import matches

seeded = settings(derandomize=True, deadline=None, max_examples=soak(40, 150))


class Scan:
    """Reads given frames."""

    def __init__(self, rows, frames):
        self.rows, self._rest = rows, memoryview(frames)

    def fill(self):
        self._rest = self._rest[self.rows.add(7, self._rest) :]
        return len(self.rows) > 0

    def close(self):
        pass

    def __arrow_c_stream__(self, requested_schema=None):
        return stream_capsule(self)


def table_of(rows, frames):
    found = pa.RecordBatchReader.from_stream(Scan(rows, frames)).read_all()
    found.validate(full=True)
    return found


def frame(**fields):
    return message_frame(api_pb2.Message(**fields).SerializeToString())


def parsed(document, values, chosen=None):
    """The columns for JSON values, and the rows that have made them."""
    columns = [
        each for each in columns_of("bytes", "json", document, chosen, flat=False) if each.source != "headers"
    ]
    rows = ArrowBatchBuilder(columns if chosen else columns[5:], batch_bytes=300)
    return table_of(rows, b"".join(frame(value=value) for value in values)), rows


def counts(rows):
    return {name: count for name, (count, _, _) in rows.misfits().items()}


# Messages.

words = st.sampled_from(["a", "b", "ab", "é"])
short = st.sampled_from([b"", b"a", b"ab", b"\xff", b"\0"])
names = words | st.sampled_from(["subject", "reply", "", '"\\\n'])
messages = st.fixed_dictionaries(
    {
        "offset": st.integers(0, 2**63 - 1),
        "timestamp": st.integers(-(2**63), 2**63 - 1),
        "key": short,
        "value": st.binary(max_size=200) | st.text().map(str.encode),
        "subject": st.lists(words, min_size=1, max_size=3).map(".".join),
        "headers": st.dictionaries(names, short, max_size=5),
        "stream": words,
        "producer": st.integers(0, 1),
        "age": st.integers(0, 1),
    }
)
patterns = st.tuples(st.lists(words | st.just("*"), max_size=2), words | st.sampled_from("*>")).map(
    lambda parts: ".".join([*parts[0], parts[1]])
)


def headers_of(message):
    return sorted(item for item in message.headers.items() if item[0] not in ("subject", "reply"))


def text_or_none(data):
    with suppress(UnicodeDecodeError):
        return data.decode()


@seeded
@given(
    st.lists(st.lists(messages, min_size=1, max_size=2), max_size=12),
    st.none() | st.lists(patterns, min_size=1, max_size=3),
    st.none() | st.lists(short, min_size=1, max_size=4),
    st.just({}) | st.dictionaries(words, st.none() | short, max_size=2),
    st.integers(1, 2000),
)
def test_columns_and_filters_agree_with_protobuf(merged, subjects, keys, headers, batch_bytes):
    """Two messages in one have repeated fields and repeated names of headers."""
    encoded = [b"".join(api_pb2.Message(**each).SerializeToString() for each in parts) for parts in merged]
    expected = [
        (7, each.offset, each.timestamp, each.subject, each.key or None, each.value, headers_of(each))
        for each in map(api_pb2.Message.FromString, encoded)
        if subjects is None or any(matches(wanted.split("."), each.subject.split(".")) for wanted in subjects)
        if keys is None or each.key in keys
        if all(
            name in each.headers and value in (None, each.headers[name]) for name, value in headers.items()
        )
    ]
    wanted = [(name.encode(), value) for name, value in headers.items()]
    only = FilterRules([each.encode() for each in subjects or ()], keys or (), wanted)
    rows = ArrowBatchBuilder(columns_of("bytes", "bytes", None, None, flat=False), only, batch_bytes)
    frames = b"".join(map(message_frame, encoded))
    found = table_of(rows, frames)
    found = found.set_column(2, "timestamp", found["timestamp"].cast(pa.int64()))
    assert [tuple(row.values()) for row in found.to_pylist()] == expected
    assert rows.values(frames, 3) == [each[5] for each in expected[:3]]


@seeded
@given(st.lists(messages, max_size=8))
def test_text_base64_and_flat_headers_agree_with_python(given_messages):
    rows = ArrowBatchBuilder(columns_of("base64", "text", None, ["key", "value", "headers"], flat=True))
    found = table_of(rows, b"".join(frame(**each) for each in given_messages)).to_pylist()
    for row, each in zip(found, given_messages, strict=True):
        headers = {name: text_or_none(value) for name, value in headers_of(api_pb2.Message(**each))}
        assert row["key"] == (base64.b64encode(each["key"]).decode() or None)
        assert row["value"] == text_or_none(each["value"])
        assert json.loads(row["headers"] or "null") == (None if None in headers.values() else headers)
    assert counts(rows).get("value", 0) == sum(row["value"] is None for row in found)


def test_utf8_is_checked_as_python_does():
    edges = [0x00, 0x7F, 0x80, 0x8F, 0x90, 0x9F, 0xA0, 0xBF, 0xC0]
    values = [
        bytes([first, second, third, fourth][:size])
        for first in (0x80, 0xC1, 0xC2, 0xDF, 0xE0, 0xE1, 0xED, 0xEF, 0xF0, 0xF4, 0xF5)
        for second in edges
        for third in (0x41, 0x80)
        for fourth in (0x41, 0xBF)
        for size in (1, 2, 3, 4)
    ]
    rows = ArrowBatchBuilder([TableColumnSpec("text", "value", "value")])
    found = table_of(rows, b"".join(frame(value=b"12345678" + each) for each in values))
    assert found["value"].to_pylist() == [text_or_none(b"12345678" + each) for each in values]


def test_subjects_and_names_that_are_no_utf8_become_null():
    rows = ArrowBatchBuilder(columns_of("bytes", "bytes", None, ["subject", "headers"], flat=False))
    found = table_of(rows, message_frame(b"\x08\x05\x3a\x01\xff\x4a\x03\x0a\x01\xff"))
    assert found.to_pylist() == [{"subject": None, "headers": None}]
    assert rows.misfits() == {"subject": (1, 7, 5), "headers": (1, 7, 5)}


# JSON.

numbers = (
    st.integers(-(2**65), 2**65)
    | st.sampled_from([2**63 - 1, 2**63, -(2**63), 2**64 - 1, 2**64])
    | st.floats()
)
documents = st.recursive(
    st.none() | st.booleans() | numbers | st.integers(-9, 9) | st.text(max_size=5) | st.just("\ud83d"),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(words, inner, max_size=3),
    max_leaves=8,
)
schemas = st.recursive(
    st.sampled_from([bool, int, float, str, "uint", "json"]),
    lambda inner: inner.map(lambda kind: [kind]) | st.dictionaries(words, inner, min_size=1, max_size=3),
    max_leaves=5,
)


def fitting(schema):
    """Documents that mostly fit a schema."""
    if isinstance(schema, list):
        return st.lists(fitting(schema[0]), max_size=3) | documents
    if isinstance(schema, dict):
        return (
            st.fixed_dictionaries({}, optional={name: fitting(kind) for name, kind in schema.items()})
            | documents
        )
    return {bool: st.booleans(), str: st.text(), "json": documents}.get(schema, numbers) | documents


def encoded(document, style):
    return json.dumps(document, ensure_ascii=style == 0, indent=style or None).encode(
        errors="backslashreplace"
    )


def model(schema, value, misfits):
    """What a column should have for a value. `misfits` gets those that do not fit."""
    if value is None or schema == "json":
        return value
    if isinstance(schema, list) and isinstance(value, list):
        return [model(schema[0], item, misfits) for item in value]
    if isinstance(schema, dict) and isinstance(value, dict):
        return {name: model(kind, value.get(name), misfits) for name, kind in schema.items()}
    if schema in (int, "uint"):
        whole = int(value) if type(value) is float and abs(value) < 2**53 and value.is_integer() else value
        if type(whole) is int and whole in (range(-(2**63), 2**63) if schema is int else range(2**64)):
            return whole
    elif schema is float and type(value) in (int, float):
        return float(value)
    elif type(value) is schema and value != "\ud83d":
        return value
    misfits.append(value)
    return None


def with_json_parsed(column, value):
    if value is None:
        return None
    if column.kind == "list":
        return [with_json_parsed(column.children[0], item) for item in value]
    if column.kind == "struct":
        return {each.field: with_json_parsed(each, value[each.name]) for each in column.children}
    return json.loads(value) if column.kind == "json" else value


@seeded
@given(
    schemas.flatmap(lambda each: st.tuples(st.just(each), st.lists(fitting(each), max_size=6))),
    st.integers(0, 2),
)
def test_typed_columns_agree_with_json(case, style):
    schema, values = case
    document = of_schema({"v": schema})
    found, rows = parsed(document, [encoded({"v": value}, style) for value in values])
    misfits = []
    expected = [model(schema, value, misfits) for value in values]
    # As text, so that NaN equals NaN and -0.0 differs from 0.0.
    assert repr([with_json_parsed(document.children[0], each) for each in found["v"].to_pylist()]) == repr(
        expected
    )
    assert sum(counts(rows).values()) == len(misfits)


def without_nulls(value):
    if isinstance(value, dict):
        return {name: without_nulls(item) for name, item in value.items() if item is not None}
    if isinstance(value, list):
        return [without_nulls(item) for item in value]
    return "nan" if isinstance(value, float) and math.isnan(value) else value


@seeded
@given(schemas.flatmap(lambda each: st.lists(fitting(each), min_size=1, max_size=4)))
def test_inferred_types_change_no_value_of_the_sample(values):
    texts, shape = (
        [json.dumps({"v": value}).replace('"\\ud83d"', '""').encode() for value in values],
        JsonTypeInferrer(),
    )
    for text in texts:
        shape.add_document(text)
    document = shape.column()
    found, rows = parsed(document, texts)
    restored = [with_json_parsed(document, row) for row in found.to_pylist()]
    assert without_nulls(restored) == without_nulls([json.loads(text) for text in texts])
    assert (counts(rows), rows.other_fields[0], rows.no_objects[0]) == ({}, 0, 0)


def test_floats_are_rounded_as_python_does():
    chance = random.Random(1)
    texts = [
        "0",
        "-0.0",
        "9007199254740993",
        "5e-324",
        "1e-400",
        "0e999999999999999999999",
        "0." + "0" * 400 + "1e401",
    ]
    for _ in range(5000):
        digits = str(chance.randrange(10 ** chance.randint(1, 22)))
        point = chance.randint(1, len(digits))
        exponent = chance.choice(["", f"e{chance.randint(-30, 30)}", f"E+{chance.randint(0, 280)}", "e-310"])
        texts.append(f"{chance.choice(['', '-'])}{digits[:point]}.{digits[point:] or 0}{exponent}")
    found, rows = parsed(of_schema(float), [text.encode() for text in [*texts, "1e999"]])
    assert list(map(repr, found["value"].to_pylist())) == [*(repr(float(text)) for text in texts), "None"]
    assert counts(rows) == {"value": 1}


@seeded
@given(
    st.datetimes(datetime(1678, 1, 1), datetime(2262, 1, 1)),
    st.none() | st.integers(-1439, 1439).map(lambda minutes: timezone(timedelta(minutes=minutes))),
    st.sampled_from("T "),
)
def test_times_agree_with_datetime(time, zone, separator):
    found, _ = parsed(
        of_schema(datetime), [json.dumps(time.replace(tzinfo=zone).isoformat(separator)).encode()]
    )
    assert found["value"].cast(pa.int64()).to_pylist() == [
        nanoseconds_of(time.replace(tzinfo=zone or timezone.utc))
    ]


def test_other_forms_of_times():
    fit = {
        "1970-01-02": 86400 * 10**9,
        "1970-01-01T00:00:00.1234567891Z": 123456789,
        "1970-01-01t01:00:00+0100": 0,
    }
    wrong = ["2023-02-29", "9999-12-31", "2024-01-01T24:00:00Z", "2024-01-01T00:00:00.", "2024-01-01Z", "", 5]
    found, rows = parsed(of_schema(datetime), [json.dumps(each).encode() for each in [*fit, *wrong]])
    assert found["value"].cast(pa.int64()).to_pylist() == [*fit.values(), *[None] * len(wrong)]
    assert counts(rows) == {"value": len(wrong)}


def test_repeated_escaped_and_unknown_fields():
    values = [b'{"a": 1, "\\u0061": 2, "b": 3, "c": 4}', b"", b" null ", b"[1]", b'{"a": 1} x', b'{"a": 1,}']
    found, rows = parsed(of_schema({"a": int, "b": int}), values, ["a"])
    assert found.to_pydict() == {"a": [2, None, None, None, None, None]}
    assert (rows.other_fields[0], rows.no_objects[0]) == (1, 3)


def test_deep_json_does_not_exhaust_the_stack():
    values = [b"[" * 256 + b"]" * 256, b"[" * 257 + b"]" * 257, b'{"a":' * 1_000_000]
    found, _ = parsed(of_schema("json"), values)
    assert found["value"].to_pylist() == [values[0].decode(), None, None]
    shape = JsonTypeInferrer()
    for value in values:
        shape.add_document(value)
    assert parsed(shape.column(), values[:1])[0].num_rows == 1


def test_batches_of_wide_rows_are_bounded():
    """Each tiny message fills a thousand columns."""
    wide = {f"f{number}": int for number in range(1000)}
    for schema, value in ((wide, b"{}"), ({"a": wide}, b"{}"), ({"a": [wide]}, b'{"a":[null,null,null]}')):
        rows = ArrowBatchBuilder(
            columns_of("bytes", "json", of_schema(schema), None, flat=False), batch_bytes=1 << 20
        )
        batches = pa.RecordBatchReader.from_stream(Scan(rows, frame(value=value) * 1000))
        assert max(batch.nbytes for batch in batches) < 1.2 * (1 << 20)


def test_row_that_would_fill_the_memory_is_an_error():
    document = of_schema([{f"f{number}": bool for number in range(1000)}])
    with pytest.raises(MemoryError, match="offset 3 of partition 0"):
        ArrowBatchBuilder(columns_of("bytes", "json", document, None, flat=False)).add(
            0, frame(offset=3, value=b"[" + b"{}," * 10_000_000 + b"{}]")
        )


# Damaged input.


@pytest.fixture(scope="module")
def at_the_edge():
    """Puts bytes right before memory that cannot be read. Reading beyond them ends the process."""
    memory = mmap.mmap(-1, 2 * mmap.PAGESIZE)
    address = ctypes.addressof(ctypes.c_char.from_buffer(memory))
    assert (
        ctypes.CDLL(None).mprotect(
            ctypes.c_void_p(address + mmap.PAGESIZE), ctypes.c_size_t(mmap.PAGESIZE), 0
        )
        == 0
    )

    def place(data):
        memory[mmap.PAGESIZE - len(data) : mmap.PAGESIZE] = data
        return memoryview(memory)[mmap.PAGESIZE - len(data) : mmap.PAGESIZE]

    return place


def mutations(data, alphabet, count):
    chance = random.Random(2)
    yield from (data[:size] for size in range(1, len(data) + 1))
    for _ in range(count):
        changed = bytearray(data)
        for _ in range(chance.randint(1, 2)):
            place = chance.randrange(len(changed))
            changed[place : place + chance.randint(0, 2)] = chance.choices(alphabet, k=chance.randint(0, 2))
        yield bytes(changed[: chance.choice([None, None, chance.randint(1, len(changed))])])


def test_damaged_json_is_refused_exactly_when_python_refuses_it(at_the_edge):
    whole = '{"a": [1.5e-3, -0, NaN, -Infinity], "s": "é\\n\\ud83d\\ude00", '
    whole += '"t": "2024-02-29T01:02:03.5+01:00", "o": {"b": true, "c": null}}'
    schema = of_schema({"a": [float], "s": str, "t": datetime, "o": {"b": bool, "c": int}})
    typed = ArrowBatchBuilder(columns_of("bytes", "json", schema, None, flat=False))
    plain, refused, no_objects = ArrowBatchBuilder([TableColumnSpec("json", "value", "document")]), 0, 0
    values = [*mutations(whole.encode(), b'{}[]",:\\ \t\n\x0c\0-+.0129eEutfn\xc3\xa9\xff', 20_000)]
    values += [
        part[:size] for part in (b"-1.5e+10", b"false", b'"\\u00e9"', b"-Infinity") for size in range(1, 10)
    ]
    for value in values:
        try:
            no_objects += not isinstance(json.loads(value.decode()), (dict, type(None)))
        except ValueError:
            refused += 1
            no_objects += 1
        for rows in (plain, typed):
            assert rows.add(0, at_the_edge(frame(value=value)))
        assert (counts(plain).get("value", 0), typed.no_objects[0]) == (refused, no_objects), value
    assert 1000 < refused < len(values) - 1000
    assert table_of(typed, b"").num_rows == len(values)


def test_damaged_messages_are_refused_or_read_as_protobuf_does(at_the_edge):
    whole = api_pb2.Message(
        offset=300,
        key=b"k",
        value=b"v",
        timestamp=2**60,
        subject="a.b",
        headers={"x": b"1", "y": b""},
        age=1,
        producer=1,
    ).SerializeToString(deterministic=True)
    columns = columns_of("bytes", "bytes", None, ["offset", "key", "value", "headers"], flat=False)
    compared = 0
    for data in mutations(whole, bytes(range(256)), 4000):
        rows = ArrowBatchBuilder(columns)
        with suppress(ValueError):
            frames_of_backup(at_the_edge(data))
        with suppress(ValueError):
            PartitionScanCursor(0, 1000).take(at_the_edge(message_frame(data) + data))
        with suppress(ValueError, DecodeError):
            rows.add(0, at_the_edge(message_frame(data)))
            expected = api_pb2.Message.FromString(data)
            row = table_of(rows, b"").to_pylist()[0]
            assert (row["offset"], row["key"] or b"", row["value"]) == (
                expected.offset,
                expected.key,
                expected.value,
            )
            compared += 1
    assert 200 < compared < 3800


def test_ctrl_c_in_a_scan_is_raised_after_its_reader_has_returned():
    """Closing a scan and its finalizers run bytecode, which would get a signal that is pending."""
    closed = []

    class Interrupted(Scan):
        def fill(self):
            raise KeyboardInterrupt

        def close(self):
            closed.append(True)

        def __del__(self):
            for _ in range(10):
                pass

    reader = pa.RecordBatchReader.from_stream(Interrupted(ArrowBatchBuilder([]), b""))
    with pytest.raises(KeyboardInterrupt):
        try:
            reader.read_next_batch()
        except OSError:
            for _ in range(10):
                pass
    assert closed == [True]


# Spans.


@seeded
@given(
    st.lists(st.integers(1, 3), max_size=20),
    st.lists(st.integers(0, 45), min_size=4, max_size=4),
    st.integers(1, 40),
)
def test_span_takes_its_range_from_pieces_of_any_size(steps, bounds, size):
    first, last, since, until = bounds
    stored = [sum(steps[: place + 1]) for place in range(len(steps))]
    data = b"".join(
        frame(offset=each, timestamp=each) + message_frame(b"") + frame(offset=each, skipped=1)
        for each in stored
    )
    span, received, taken = PartitionScanCursor(first, last, since, until), bytearray(), b""
    for place in range(0, len(data), size):
        received += data[place : place + size]
        frames, used, gaps = span.take(received)
        del received[:used]
        taken += frames
        assert gaps == []
    wanted = [each for each in stored if max(first, since) <= each <= min(last, until)]
    assert taken == b"".join(frame(offset=each, timestamp=each) for each in wanted)
    assert span.first_taken == (wanted[0] if wanted else -1)


def test_span_reports_gaps_within_its_range():
    def gap(following):
        return message_frame(b"") + frame(offset=following)

    span, message = PartitionScanCursor(2, 20), frame(offset=5, timestamp=1)
    frames, _, gaps = span.take(gap(1) + gap(5) + message + gap(50))
    assert (frames, gaps, span.done) == (message, [range(2, 5), range(6, 21)], True)


def test_span_moves_with_the_reports_of_a_filter():
    def report(offset):
        return message_frame(b"") + frame(offset=offset, timestamp=9, skipped=1)

    span, message = PartitionScanCursor(0, 20), frame(offset=7, timestamp=1)
    frames, _, gaps = span.take(report(0) + report(4) + message + report(11))
    assert (frames, gaps, span.next_offset) == (message, [], 12)
    assert span.take(message_frame(b"") + frame(offset=15))[2] == [range(12, 15)]
    span.take(report(2**63 - 1))
    assert span.done


def test_span_refuses_a_long_message_by_its_prefix():
    with pytest.raises(ValueError, match="more than 10 bytes"):
        PartitionScanCursor(0, 1, max_message_bytes=10).take(message_frame(bytes(11))[:5])


@seeded
@given(st.lists(st.binary(max_size=300), max_size=5))
def test_messages_of_a_backup_become_frames(items):
    block = backup_pb2.Messages(stream="s", partition=3, messages=items)
    assert frames_of_backup(block.SerializeToString()) == b"".join(map(message_frame, items))


@pytest.mark.parametrize(
    "column",
    [
        TableColumnSpec("list"),
        TableColumnSpec("int", source="key"),
        TableColumnSpec("map"),
        TableColumnSpec("int", children=(TableColumnSpec("int"),)),
    ],
)
def test_columns_that_make_no_sense_are_refused(column):
    with pytest.raises(ValueError, match="cannot show"):
        ArrowBatchBuilder([column])
