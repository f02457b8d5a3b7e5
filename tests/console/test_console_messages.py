"""Messages: pages in both directions over all partitions, filters, one message, Protobuf."""

import base64
from itertools import chain

import pytest
import trio
from calls import TIMEOUT, create
from google.protobuf import descriptor_pb2

from liftbridge.client import Message
from liftbridge.console import messages
from liftbridge.console.message_model import MessageFilter, MessagePosition, bytes_document
from liftbridge.console.responses import ApiError
from liftbridge.proto import api_pb2

pytestmark = pytest.mark.quick


def publish(stubs, stream, values, partition=None, **fields):
    """Publish values, in turn to three partitions unless one is given."""
    for number, value in enumerate(values):
        place = number % 3 if partition is None else partition
        request = api_pb2.PublishRequest(stream=stream, partition=place, value=value, **fields)
        stubs.Publish(request, timeout=TIMEOUT)


@pytest.fixture(scope="module")
def many(stubs):
    """A stream of three partitions with the messages 0 to 99 in the order of time."""
    create(stubs, "many", partitions=3)
    publish(stubs, "many", [b"%d" % number for number in range(100)])
    return "many"


def numbers(page):
    return [int(message["value"]["text"]) for message in page["messages"]]


def pages(console, **parameters):
    """All pages, one after the other."""
    found, behind = [], ""
    while behind is not None:
        page = console.get("messages", behind=behind, **parameters)
        found += [numbers(page)]
        behind = page["behind"]
    return found


@pytest.mark.parametrize(("back", "start"), [(1, "latest"), (0, "earliest")])
@pytest.mark.one_address
def test_pages_of_all_partitions_are_merged_by_time(console, many, back, start):
    found = pages(console, stream=many, back=back, start=start, count=7)
    assert len(found[0]) == 7
    expected = list(range(100))
    assert list(chain(*found)) == (expected[::-1] if back else expected)


@pytest.mark.parametrize("back", [1, 0])
def test_one_partition_from_an_offset(console, many, back):
    page = console.get("messages", stream=many, partition=1, start=10, back=back, count=3)
    assert numbers(page) == ([31, 28, 25] if back else [31, 34, 37])


def test_from_a_time(console, many):
    assert numbers(console.get("messages", stream=many, start="1h ago", count=5)) == [0, 1, 2, 3, 4]
    assert console.get("messages", stream=many, start="1h ago", back=1)["messages"] == []
    assert numbers(console.get("messages", stream=many, start="2200-01-01", back=1, count=2)) == [99, 98]
    assert console.get("messages", stream=many, start="2200-01-01")["messages"] == []


def test_a_filter_searches_on(console, many):
    page = console.get("messages", stream=many, back=1, text="9", count=5)
    assert numbers(page) == [99, 98, 97, 96, 95]
    rest = pages(console, stream=many, back=1, text="9", count=5)
    assert list(chain(*rest)) == [number for number in reversed(range(100)) if "9" in str(number)]


@pytest.fixture(scope="module")
def keyed(stubs):
    """As `many`, with keys and headers."""
    create(stubs, "keyed", partitions=3)
    for number in range(60):
        fields = {"key": b"k%d" % (number % 20), "headers": {"tens": b"%d" % (number // 10)}}
        publish(stubs, "keyed", [b"%d" % number], number % 3, **fields)
    return "keyed"


@pytest.mark.parametrize(("back", "start"), [(1, "latest"), (0, "earliest")])
@pytest.mark.parametrize(
    ("wanted", "expected"),
    [
        ({"key": "k1"}, [1, 21, 41]),
        ({"key": "k1", "text": "4"}, [41]),
        ({"header": "tens=5", "subject": "keyed.*"}, [50, 52, 53, 55, 56, 58, 59]),
        ({"header": "tens", "key": "k0"}, [0, 20, 40]),
        ({"header": "Tens"}, []),
    ],
)
def test_servers_check_exact_filters(console, keyed, back, start, wanted, expected):
    found = pages(console, stream=keyed, back=back, start=start, count=2, exact=1, **wanted)
    assert list(chain(*found)) == (expected[::-1] if back else expected)


def test_a_search_counts_what_servers_leave_out(console, keyed):
    assert console.get("messages", stream=keyed, back=1, exact=1, key="none")["scanned"] == 60
    assert "empty token" in console.get("messages", 400, stream=keyed, exact=1, subject="keyed.")["error"]
    assert len(console.get("messages", stream=keyed, back=1, subject="keyed.")["messages"]) == 40


def test_an_empty_stream_has_no_messages(console, stubs):
    create(stubs, "empty", partitions=2)
    for start, back in (("latest", 1), ("earliest", 0), ("5", 0), ("1h ago", 1)):
        page = console.get("messages", stream="empty", start=start, back=back)
        assert (page["messages"], page["behind"], page["problems"]) == ([], None, [])


async def test_silent_partition_does_not_hide_the_others(autojump_clock, monkeypatch):
    async def read(client, query, number, part):
        if number == 1:
            await trio.sleep_forever()
        part.found, part.complete = [(MessagePosition(1, number, 0), {"partition": number})], True

    monkeypatch.setattr(messages, "_read", read)
    page = await messages.browse(None, messages.MessageQuery("orders", [0, 1]))
    assert (page["messages"], page["late"]) == ([{"partition": 0}], 1)
    assert [each["partition"] for each in page["problems"]] == [1]
    with pytest.raises(ApiError, match="1 partition did not answer"):
        await messages.browse(None, messages.MessageQuery("orders", [1]))


def test_a_paused_partition_is_named_and_stays_paused(console, stubs):
    create(stubs, "rests", partitions=3)
    publish(stubs, "rests", [b"1", b"2", b"3"])
    console.do("pause-stream", name="rests", partitions=[1])
    page = console.get("messages", stream="rests", back=1)
    assert numbers(page) == [3, 1]
    assert [each["partition"] for each in page["problems"]] == [1]


def test_one_message_in_full(console, stubs):
    create(stubs, "whole")
    long = b"x" * 5000
    publish(stubs, "whole", [long], 0, key=b"\xff\x00", headers={"trace": b"abc", "<b>": b"<script>"})
    found = console.get("message", stream="whole", partition=0, offset=0)
    assert found["value"] == {"size": 5000, "text": long.decode()}
    assert found["key"] == {"size": 2, "base64": base64.b64encode(b"\xff\x00").decode()}
    assert [(each["name"], each["value"]["text"]) for each in found["headers"]] == [
        ("<b>", "<script>"),
        ("trace", "abc"),
    ]
    listed = console.get("messages", stream="whole", back=1)["messages"][0]
    assert listed["value"]["cut"]
    assert len(listed["value"]["text"]) < 1000
    assert "no message 1 yet" in console.get("message", 404, stream="whole", partition=0, offset=1)["error"]


def test_long_text_is_cut_between_characters():
    assert bytes_document("aé".encode() * 10, 5) == {"size": 30, "cut": True, "text": "aéa"}
    assert "base64" in bytes_document(b"\xffabc", 3)


def message(**fields):
    return Message(
        **{
            "offset": 0,
            "key": b"customer-7",
            "value": b'{"Name": "Ann"}',
            "timestamp": 1,
            "stream": "orders",
            "partition": 0,
            "subject": "shop.orders.eu",
            "reply_subject": "",
            "headers": {"Trace": b"abc", "subject": b"shop"},
            **fields,
        }
    )


@pytest.mark.parametrize(
    ("wanted", "fits"),
    [
        ({}, True),
        ({"text": "ann"}, True),
        ({"text": "bob"}, False),
        ({"key": "customer"}, True),
        ({"key": "Customer"}, False),
        ({"subject": "orders"}, True),
        ({"subject": "returns"}, False),
        ({"header": "trace"}, True),
        ({"header": "trace=ab"}, True),
        ({"header": "trace=x"}, False),
        ({"header": "subject"}, False),
        ({"text": "ann", "key": "x"}, False),
    ],
)
def test_filters(wanted, fits):
    assert MessageFilter(**wanted).matches(message()) is fits


def test_subject_with_wildcards_is_left_to_the_server():
    wanted = MessageFilter(subject="shop.*")
    assert wanted.in_server() == {"subjects": ["shop.*"]}
    assert wanted.matches(message(subject="shop.orders.1", partition=1))


def descriptors():
    """What protoc writes for a message with a map and a time."""
    files = descriptor_pb2.FileDescriptorSet()
    file = files.file.add(
        name="shop.proto", package="shop", syntax="proto3", dependency=["google/protobuf/timestamp.proto"]
    )
    order = file.message_type.add(name="Order")
    order.field.add(name="id", number=1, type="TYPE_INT64", label="LABEL_OPTIONAL")
    order.field.add(
        name="placed_at",
        number=2,
        type="TYPE_MESSAGE",
        type_name=".google.protobuf.Timestamp",
        label="LABEL_OPTIONAL",
    )
    return base64.b64encode(files.SerializeToString()).decode()


def test_values_are_decoded_with_descriptors_of_the_user(console):
    given = descriptors()
    assert console.post("types", descriptors=given) == {"types": ["shop.Order"]}
    value = base64.b64encode(b"\x08\x07\x12\x02\x08\x00").decode()
    found = console.post("decode", descriptors=given, type="shop.Order", value=value)["value"]
    assert found == {"id": "7", "placed_at": "1970-01-01T00:00:00Z"}
    bad = base64.b64encode(b"\xff").decode()
    assert (
        "is not a valid shop.Order"
        in console.post("decode", 400, descriptors=given, type="shop.Order", value=bad)["error"]
    )
    assert (
        "no message"
        in console.post("decode", 400, descriptors=given, type="shop.Nothing", value=value)["error"]
    )
    assert "descriptors" in console.post("types", 400, descriptors=bad)["error"]
    assert "base64" in console.post("types", 400, descriptors="é")["error"]
