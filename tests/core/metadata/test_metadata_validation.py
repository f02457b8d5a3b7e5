"""Validation of requests, and the order of the checks."""

from __future__ import annotations

import itertools

import pytest
from hypothesis import given
from hypothesis import strategies as st
from metadata_cases import create

from liftbridge._log import COMPRESSIONS
from liftbridge.core.metadata.model import StreamRecord, StreamSettings
from liftbridge.core.metadata.state import ClusterState
from liftbridge.core.metadata.validation import (
    MAX_PARTITIONS,
    check_ack_inbox,
    check_add_partitions,
    check_create_stream,
    check_delete_stream,
    check_edit_stream,
    check_publish_subject,
    resolve_replication_factor,
)
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.reasons import Reason
from liftbridge.protocol.stream_settings import FIELDS

NAMESPACE = "liftbridge-default"


def check(**changes: object) -> int:
    request: dict[str, object] = {
        "name": "orders",
        "subject": "shop.orders",
        "group": "",
        "partitions": 1,
        "settings": StreamSettings(),
        "namespace": NAMESPACE,
    }
    assert changes.keys() <= request.keys()
    return check_create_stream(**{**request, **changes})  # type: ignore[arg-type]


# In the order of the checks: each request fails this check, and the text names the fault.
FAULTS = [
    ({"name": ""}, "needs a name"),
    ({"subject": ""}, "needs a NATS subject"),
    ({"subject": "a b"}, "' '"),
    ({"name": "__cursors"}, "reserved"),
    ({"name": "a/b"}, "percent-encoded"),
    ({"name": "cafe\u0301"}, "composed form"),
    ({"subject": "$SYS.x"}, "belong to NATS"),
    ({"subject": f"{NAMESPACE}.cursors"}, "belong to the servers"),
    ({"group": "a b"}, "group"),
    ({"partitions": -1}, "partitions must not be negative, got -1"),
    ({"settings": StreamSettings(min_isr=-2)}, "minIsr must not be negative, got -2"),
]


@pytest.mark.parametrize(("changes", "text"), FAULTS)
def test_request_with_one_fault_is_refused_with_its_reason(changes, text):
    with pytest.raises(MetadataError) as caught:
        check(**changes)
    assert caught.value.code is Reason.INVALID_ARGUMENT
    assert text in caught.value.text


@pytest.mark.parametrize("subject", [">", "*.>", "*.created"])
def test_stream_cannot_answer_the_requests_to_all_programs(subject):
    check(subject=subject)
    check(subject="shop.>", settings=StreamSettings(nats_acks=True))
    with pytest.raises(MetadataError, match="begins with a word"):
        check(subject=subject, settings=StreamSettings(nats_acks=True))
    stream = ClusterState().apply(1, create(subject=subject))
    assert isinstance(stream, StreamRecord)
    with pytest.raises(MetadataError, match="begins with a word"):
        check_edit_stream(stream, StreamSettings(nats_acks=True), ())


PAIRS = [
    (earlier, later)
    for earlier, later in itertools.combinations(FAULTS, 2)
    if not earlier[0].keys() & later[0].keys()
]


@pytest.mark.parametrize(("earlier", "later"), PAIRS)
def test_earlier_check_decides_between_two_faults(earlier, later):
    with pytest.raises(MetadataError) as caught:
        check(**earlier[0], **later[0])
    assert earlier[1] in caught.value.text


@pytest.mark.parametrize(
    "name",
    [
        ".",
        "..",
        "a b",
        "a\tb",
        "a\0b",
        "a/b",
        "*",
        "a*",
        ">",
        "a>",
        "x" * 250,
        "☃",
        "100%",
        "%zz",
        "a\n",
        "__activity",
    ],
)
def test_invalid_names_are_refused(name):
    with pytest.raises(MetadataError) as caught:
        check(name=name)
    assert caught.value.code is Reason.INVALID_ARGUMENT


@pytest.mark.parametrize(
    "subject",
    ["a", "a.b", "*", "a.*", ">", "a.>", "a*", "größe.ß", "liftbridge-default2.x", "a.$b", "x" * 2048],
)
def test_valid_subjects_are_accepted(subject):
    assert check(subject=subject) == 1


@pytest.mark.parametrize(
    "subject",
    [
        "a b",
        "a\tb",
        "a\rb",
        "a\nb",
        "a\0b",
        ".a",
        "a.",
        "a..b",
        ".",
        ">.a",
        "$JS.API.STREAM.PURGE.x",
        NAMESPACE,
        "x" * 2049,
        "ß" * 1025,
    ],
)
def test_invalid_subjects_are_refused(subject):
    with pytest.raises(MetadataError) as caught:
        check(subject=subject)
    assert caught.value.code is Reason.INVALID_ARGUMENT


@pytest.mark.parametrize("subject", [">", "a.>"])
def test_subject_that_matches_everything_allows_one_partition(subject):
    assert check(subject=subject, partitions=0) == 1
    with pytest.raises(MetadataError, match=r"ends in '>'.*--key-from-subject"):
        check(subject=subject, partitions=2)
    assert check(subject=subject, partitions=2, settings=StreamSettings(key_from_subject=2)) == 2


def test_partition_count_outside_the_limits_is_refused():
    assert check(partitions=0) == 1
    assert check(partitions=MAX_PARTITIONS) == MAX_PARTITIONS
    for refused in (-1, -(2**31), MAX_PARTITIONS + 1, 2**31 - 1):
        with pytest.raises(MetadataError, match="partitions"):
            check(partitions=refused)


@pytest.mark.parametrize("name", [name for name, setting in FIELDS.items() if not setting.words])
def test_negative_settings_are_refused_zero_is_not(name):
    assert check(settings=StreamSettings(**{name: 0})) == 1
    if FIELDS[name].kind == "switch":
        assert check(settings=StreamSettings(**{name: True})) == 1
        return
    with pytest.raises(MetadataError, match=FIELDS[name].request_field):
        check(settings=StreamSettings(**{name: -1}))


@pytest.mark.parametrize("name", [name for name, setting in FIELDS.items() if setting.words])
def test_unknown_words_in_settings_are_refused(name):
    for word in FIELDS[name].words:
        assert check(settings=StreamSettings(**{name: word})) == 1
    for word in ("sometimes", "", "ALWAYS", "Zstd", "none "):
        with pytest.raises(MetadataError, match=FIELDS[name].request_field) as caught:
            check(settings=StreamSettings(**{name: word}))
        assert caught.value.code is Reason.INVALID_ARGUMENT
        assert repr(word) in caught.value.text


def test_every_compression_of_the_log_is_accepted():
    assert list(FIELDS["compression"].words) == list(COMPRESSIONS)


@pytest.mark.parametrize(
    ("requested", "brokers", "expected"), [(0, 3, 1), (1, 1, 1), (3, 3, 3), (-1, 3, 3), (-1, 1, 1)]
)
def test_replication_factor_is_resolved_from_the_request(requested, brokers, expected):
    assert resolve_replication_factor(requested, brokers) == expected


@pytest.mark.parametrize(
    ("requested", "text"),
    [(-2, "must be positive"), (4, "more than the 3 brokers"), (2**31 - 1, "more than")],
)
def test_invalid_replication_factor_is_refused(requested, text):
    with pytest.raises(MetadataError, match=text) as caught:
        resolve_replication_factor(requested, 3)
    assert caught.value.code is Reason.INVALID_ARGUMENT


def test_only_internal_streams_are_protected_from_deletion():
    for name in ("orders", "", "__other"):
        check_delete_stream(name)
    for name in ("__activity", "__cursors"):
        with pytest.raises(MetadataError) as caught:
            check_delete_stream(name)
        assert caught.value.code is Reason.INVALID_ARGUMENT


def test_partitions_cannot_be_added_to_internal_streams():
    check_add_partitions("orders", "shop.orders", 2)
    for name, subject, partitions in (
        ("orders", "shop.>", 2),
        ("orders", "shop.orders", MAX_PARTITIONS + 1),
        ("__cursors", "cursors", 2),
    ):
        with pytest.raises(MetadataError) as caught:
            check_add_partitions(name, subject, partitions)
        assert caught.value.code is Reason.INVALID_ARGUMENT


@pytest.mark.parametrize(
    "subject", [b"a", b"a.b", b"a.*", b">", "größe.1".encode(), b"_INBOX.x.y", b"x" * 2048]
)
def test_valid_publish_subjects_are_accepted(subject):
    check_publish_subject(subject)


@pytest.mark.parametrize(
    "subject",
    [b"", b".", b"a.", b".a", b"a..b", b"a b", b"a\r\nPUB x 0", b"a\n", b"a\0", b"\x7f", b"x" * 2049],
)
def test_invalid_publish_subjects_and_inboxes_are_refused(subject):
    for refuse in (check_publish_subject, check_ack_inbox):
        with pytest.raises(MetadataError) as caught:
            refuse(subject)
        assert caught.value.code is Reason.INVALID_ARGUMENT


@pytest.mark.parametrize("inbox", [b"*", b">", b"a.*", b"a.>", b"*.b"])
def test_an_ack_inbox_has_no_wildcards(inbox):
    check_publish_subject(inbox)
    with pytest.raises(MetadataError, match="wildcard"):
        check_ack_inbox(inbox)
    check_ack_inbox(b"a*.b>")


@given(st.binary(max_size=40))
def test_valid_subjects_fit_in_one_line_of_the_nats_protocol(subject):
    try:
        check_publish_subject(subject)
    except MetadataError as error:
        assert len(error.text) < 300
    else:
        assert subject.split() == [subject]
        assert all(subject.split(b"."))


@given(name=st.text(max_size=20), subject=st.text(max_size=20), group=st.text(max_size=20))
def test_any_text_is_accepted_or_refused_with_a_clear_error(name, subject, group):
    try:
        check(name=name, subject=subject, group=group)
    except MetadataError as error:
        assert error.code is Reason.INVALID_ARGUMENT
    else:
        line = f"SUB {subject} {group} 1\r\n".encode()
        assert len(line) <= 4096
        assert len(line.split()) == (4 if group else 3)


@pytest.mark.parametrize(
    "changes", [{"name": "bestellungen-für-köln"}, {"name": "注文"}, {"subject": "$KV.settings.>"}]
)
def test_names_in_all_scripts_and_harmless_dollar_subjects_are_accepted(changes):
    assert check(**changes) == 1
