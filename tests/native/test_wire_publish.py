"""gRPC publish requests become NATS envelopes, and acks become responses."""

import random

import pytest
from callers import Caller, frame, unframe, upstream
from hypothesis import given, settings
from hypothesis import strategies as st
from rounds import soak

from liftbridge.native._wire import (
    AckInboxUnchecked,
    AckRouter,
    NatsParser,
    PartitionNotReady,
    PayloadLimitUnchecked,
    PermittedRoutes,
    PublishCallKind,
    QuotaExceeded,
    QuotaMeter,
    RouteTable,
    StreamRoute,
    TokenBucketQuotaBase,
    data_frames,
)
from liftbridge.proto import api_pb2

NOW = 1_790_000_000_000_000_000


DENIAL = "PERMISSION_DENIED", "denied"


def publishes(data):
    """PUB commands as (subject, Message)."""
    found = []
    while data:
        line, _, data = data.partition(b"\r\n")
        verb, subject, size = line.split(b" ")
        assert verb == b"PUB"
        payload, data = data[: int(size)], data[int(size) + 2 :]
        assert payload[:8] == b"\xb9\x0e\x43\xb4\x00\x08\x00\x00"
        found.append((subject.decode(), api_pb2.Message.FromString(payload[8:])))
    return found


def ack_envelope(**fields):
    return b"\xb9\x0e\x43\xb4\x00\x08\x00\x01" + api_pb2.Ack(**fields).SerializeToString()


class Owner:
    """The part of a publisher that the router uses."""

    def __init__(self):
        self.router = AckRouter(b"ns.ack.x")
        self.parser = NatsParser()
        self.parser.attach(1, self.router)
        self.table = RouteTable()
        self.table.put(StreamRoute(b"orders", b"shop.orders", 3, False))
        self.table.put(StreamRoute(b"strict", b"shop.strict", 1, True))

    def open(self, max_payload=1 << 20, unary=False, connected=True):
        self.told = []
        kind = PublishCallKind.UNARY_CALL if unary else PublishCallKind.STREAM_CALL
        return self.router.open(Caller(self.told), self.table, upstream(max_payload, connected), kind)

    def deliver(self, inbox, payload):
        self.parser.feed(b"MSG %s 1 %d\r\n%s\r\n" % (inbox, len(payload), payload))
        assert self.parser.parse(NOW) is None
        told = self.told
        told.clear()
        for touched in self.parser.take_touched():
            touched.on_messages()
        return list(told)


@pytest.fixture
def owner():
    return Owner()


def test_calls_share_permissions_until_the_table_changes(owner):
    names = [b"s%d" % number for number in range(3000)]
    for name in names:
        owner.table.put(StreamRoute(name, name, 1, False))
    requests = b"".join(frame(api_pb2.PublishRequest(stream=name)) for name in names)
    checked, permitted = [], PermittedRoutes()
    for call in owner.open(), owner.open():
        call.restrict(checked.append, permitted)
        call.feed(requests * 2)
        assert call.responses.outstanding == 2 * len(names)
    assert checked == names

    owner.table.touch()
    later = owner.open()
    later.restrict(lambda name: DENIAL, permitted)
    later.feed(requests)
    assert (later.denied, later.responses.outstanding) == (len(names), 0)


@pytest.mark.parametrize("stream", [b"orders", b"missing"])
def test_each_call_checks_a_denied_stream_once(owner, stream):
    checked, permitted = [], PermittedRoutes()
    for call in owner.open(), owner.open():
        call.restrict(lambda name: checked.append(name) or DENIAL, permitted)
        call.feed(frame(api_pb2.PublishRequest(stream=stream)) * 3)
        assert call.denied == 3
    assert checked == [stream, stream]


def test_requests_become_envelopes(owner):
    call = owner.open()
    request = api_pb2.PublishRequest(
        key=b"k", value=b"v", stream="orders", partition=2, headers={"a": b"1", "b": b""}, ackInbox="ignored",
        correlationId="c", ackPolicy="ALL", expectedOffset=-1,
    )  # fmt: skip
    call.feed(frame(request) + frame(api_pb2.PublishRequest(stream="orders", ackPolicy="NONE")))
    first, second = publishes(call.upstream.take())
    inbox = call.responses.inbox.decode()
    assert first == (
        "shop.orders.2",
        api_pb2.Message(
            offset=-1, key=b"k", value=b"v", stream="orders", subject="shop.orders.2",
            headers={"a": b"1", "b": b""}, ackInbox=f"{inbox}.0-0", correlationId="c", ackPolicy="ALL",
        ),
    )  # fmt: skip
    assert second == (
        "shop.orders",
        api_pb2.Message(stream="orders", subject="shop.orders", ackInbox=f"{inbox}.0", ackPolicy="NONE"),
    )
    assert call.responses.outstanding == 1
    assert call.responses.take_answers() == b""


@pytest.mark.parametrize(
    "fields, code, text, reason",
    [
        ({"stream": "nothing"}, "NOT_FOUND", "no such stream", "STREAM_NOT_FOUND"),
        ({"stream": ""}, "NOT_FOUND", "no such stream", "STREAM_NOT_FOUND"),
        ({"stream": "orders", "partition": 3}, "NOT_FOUND", "no such partition", "PARTITION_NOT_FOUND"),
        ({"stream": "orders", "partition": -1}, "NOT_FOUND", "no such partition", "PARTITION_NOT_FOUND"),
        (
            {"stream": "strict", "ackPolicy": "NONE"},
            "BAD_REQUEST",
            "stream with concurrency control must have AckPolicy set",
            "BAD_REQUEST",
        ),
        (
            {"stream": "orders", "value": b"x" * 2000},
            "INTERNAL",
            "the message is larger than NATS max_payload: it takes 2051 bytes with its envelope, "
            "and NATS accepts 1500",
            "MESSAGE_TOO_LARGE",
        ),
    ],
)
def test_refused_requests_are_answered(owner, fields, code, text, reason):
    call = owner.open(max_payload=1500)
    request = frame(api_pb2.PublishRequest(correlationId="c", **fields))
    if not call.feed(request):
        assert isinstance(call.wait, PayloadLimitUnchecked)
        call.wait.resume()
        call.feed(request)
    assert call.upstream.take() == b""
    (answer,) = unframe(call.responses.take_answers(), api_pb2.PublishResponse)
    assert answer.HasField("ack")
    assert answer.ack == api_pb2.Ack()
    assert answer.asyncError == api_pb2.PublishAsyncError(code=code, message=text, reasonCode=reason)
    assert answer.correlationId == "c"
    assert call.responses.outstanding == 0


def test_limit_of_nats_is_checked_before_a_message_is_refused(owner):
    call = owner.open(max_payload=1500)
    small, large = (
        frame(api_pb2.PublishRequest(stream="orders", value=b"x" * size, ackPolicy="ALL"))
        for size in (1, 2000)
    )
    assert call.feed(small + large + small) == len(small)
    assert (type(call.wait), call.responses.outstanding) == (PayloadLimitUnchecked, 1)
    call.upstream.max_message = 5000  # it was raised
    assert call.feed(large + small) == len(large + small)
    assert (call.wait, call.responses.outstanding, call.responses.take_answers()) == (None, 3, b"")


def test_check_of_the_limit_holds_only_for_the_requests_that_had_arrived(owner):
    call = owner.open(max_payload=1500)
    large = frame(api_pb2.PublishRequest(stream="orders", value=b"x" * 2000))
    assert call.feed(large * 2) == 0
    call.wait.resume()
    assert call.feed(large * 2) == 2 * len(large)
    assert (call.feed(large), type(call.wait)) == (0, PayloadLimitUnchecked)


def test_requests_without_nats_get_errors(owner):
    call = owner.open(connected=False)
    call.feed(frame(api_pb2.PublishRequest(stream="orders", correlationId="c")))
    (answer,) = unframe(call.responses.take_answers(), api_pb2.PublishResponse)
    assert answer.asyncError.code == api_pb2.PublishAsyncError.INTERNAL
    assert answer.asyncError.reasonCode == "NATS_UNAVAILABLE"


@pytest.mark.parametrize(
    "data",
    [
        b"\0\0\0\0\x02\x0a\x05",
        b"\0\0\0",
        b"\1\0\0\0\0",
        b"\0\0\0\0\x04\x1a\x02\xff\xfe",
        frame(b"\x2a\x02\x0a\x05"),  # an entry of the headers that is cut off
        frame(b"\x2a\x03\x0a\x01\xff"),  # one whose name is not UTF-8
    ],
)
def test_malformed_request_raises_an_error(owner, data):
    with pytest.raises(ValueError, match=r"PublishRequest|cut off"):
        owner.open().feed(data)


def test_requests_before_a_malformed_one_are_published(owner):
    call = owner.open()
    good, bad = frame(api_pb2.PublishRequest(stream="orders")), b"\0\0\0\0\x02\x0a\x05"
    assert call.feed(good + good + bad + good) == 2 * len(good)
    assert call.wait is None
    assert len(publishes(call.upstream.take())) == 2
    with pytest.raises(ValueError, match="PublishRequest"):
        call.feed(bad + good)
    assert call.upstream.take() == b""


def test_request_to_a_readonly_partition_is_refused(owner):
    call = owner.open()
    route = owner.table.get(b"orders")
    data = [
        frame(api_pb2.PublishRequest(stream="orders", partition=n, correlationId=f"{n}")) for n in (0, 1, 2)
    ]
    for readonly in ((1,), (0, 2), ()):
        for partition in range(3):
            route.mark(partition, readonly=partition in readonly, waiting=False)
        assert call.feed(b"".join(data)) == len(b"".join(data))
        assert call.wait is None
        answers = unframe(call.responses.take_answers(), api_pb2.PublishResponse)
        assert [answer.correlationId for answer in answers] == [f"{partition}" for partition in readonly]
        for answer in answers:
            assert answer.asyncError.code == api_pb2.PublishAsyncError.READONLY
            assert answer.HasField("ack")
        assert len(publishes(call.upstream.take())) == 3 - len(readonly)


def test_requests_wait_for_a_resuming_partition(owner):
    call = owner.open()
    route = owner.table.get(b"orders")
    data = [
        frame(api_pb2.PublishRequest(stream="orders", partition=n, value=b"%d" % n, correlationId=f"{n}"))
        for n in (0, 1, 2, 1)
    ]
    whole = memoryview(b"".join(data))
    call.feed(data[1])  # the call knows the route already
    call.upstream.take()
    route.mark(1, readonly=False, waiting=True)
    taken = call.feed(whole)
    assert (taken, type(call.wait)) == (len(data[0]), PartitionNotReady)
    assert [subject for subject, _ in publishes(call.upstream.take())] == ["shop.orders"]
    assert (call.wait.stream, call.wait.partition, call.wait.correlation_id) == ("orders", 1, "1")
    # Nothing has changed: it stops at the same place, and nothing is sent twice.
    assert (call.feed(whole[taken:]), type(call.wait)) == (0, PartitionNotReady)
    assert (call.upstream.take(), call.responses.take_answers()) == (b"", b"")
    # Waiting was in vain for the first one; the next one waits anew.
    call.wait.fail("INTERNAL", "the disk is gone")
    more = call.feed(whole[taken:])
    assert (more, type(call.wait)) == (len(data[1]) + len(data[2]), PartitionNotReady)
    (answer,) = unframe(call.responses.take_answers(), api_pb2.PublishResponse)
    assert answer.asyncError == api_pb2.PublishAsyncError(
        code="INTERNAL", message="the disk is gone", reasonCode="INTERNAL"
    )
    assert answer.correlationId == "1"
    assert [subject for subject, _ in publishes(call.upstream.take())] == ["shop.orders.2"]
    route.mark(1, readonly=False, waiting=False)
    # A failure that was overtaken by a resume refuses nothing.
    call.wait.fail("INTERNAL", "the disk is gone")
    assert call.feed(whole[taken + more :]) == len(data[3])
    assert call.wait is None
    assert [subject for subject, _ in publishes(call.upstream.take())] == ["shop.orders.1"]
    assert call.responses.take_answers() == b""


def test_requests_do_not_wait_for_a_readonly_partition(owner):
    call = owner.open()
    owner.table.get(b"strict").mark(0, readonly=True, waiting=True)
    call.feed(frame(api_pb2.PublishRequest(stream="strict", ackPolicy="NONE")))
    assert call.wait is None
    (answer,) = unframe(call.responses.take_answers(), api_pb2.PublishResponse)
    assert answer.asyncError.code == api_pb2.PublishAsyncError.READONLY


@pytest.mark.parametrize("partition", [-1, 3])
def test_unknown_partition_cannot_be_marked(owner, partition):
    with pytest.raises(IndexError):
        owner.table.get(b"orders").mark(partition, readonly=True, waiting=False)


def test_request_to_a_deleted_stream_is_refused(owner):
    call = owner.open()
    request = frame(api_pb2.PublishRequest(stream="orders"))
    call.feed(request)
    owner.table.remove(b"orders")
    call.feed(request)
    owner.table.put(StreamRoute(b"orders", b"new.orders", 1, False))
    call.feed(request)
    assert [subject for subject, _ in publishes(call.upstream.take())] == ["shop.orders", "new.orders"]
    assert len(unframe(call.responses.take_answers(), api_pb2.PublishResponse)) == 1


def awaited_inbox(call):
    """Publish a message with the correlation id `c`, and return its inbox."""
    call.feed(frame(api_pb2.PublishRequest(stream="orders", correlationId="c")))
    [(_, message)] = publishes(call.upstream.take())
    return message.ackInbox.encode()


def test_acks_become_responses_of_their_call(owner):
    one, two = owner.open(), owner.open()
    _, inbox = map(awaited_inbox, (one, two))
    assert owner.deliver(inbox, ack_envelope(stream="orders", offset=7, correlationId="c")) == [
        two.responses.owner
    ]
    assert one.responses.take_answers() == b""
    (answer,) = unframe(two.responses.take_answers(), api_pb2.PublishResponse)
    assert answer.ack == api_pb2.Ack(stream="orders", offset=7, correlationId="c")
    assert answer.correlationId == "c"
    assert not answer.HasField("asyncError")


@pytest.mark.parametrize(
    "error, code",
    [
        ("INCORRECT_OFFSET", "INCORRECT_OFFSET"),
        ("TOO_LARGE", "BAD_REQUEST"),
        ("ENCRYPTION", "ENCRYPTION_FAILED"),
        ("UNKNOWN", "UNKNOWN"),
        (99, "UNKNOWN"),
    ],
)
def test_negative_acks_become_errors(owner, error, code):
    call = owner.open()
    owner.deliver(awaited_inbox(call), ack_envelope(stream="orders", correlationId="c", ackError=error))
    (answer,) = unframe(call.responses.take_answers(), api_pb2.PublishResponse)
    assert answer.HasField("ack")
    assert answer.asyncError.code == api_pb2.PublishAsyncError.Code.Value(code)
    assert answer.correlationId == "c"


def test_late_and_malformed_acks_are_counted_and_dropped(owner):
    call = owner.open()
    inbox = awaited_inbox(call)
    owner.deliver(inbox, b"garbage")
    owner.deliver(inbox, ack_envelope() + b"\xff")
    owner.deliver(inbox, ack_envelope() + b"\x32\x01\xff")  # a correlation id that is not UTF-8
    owner.deliver(b"ns.ack.x.one.two", ack_envelope())
    owner.deliver(b"ns.ack.x.900.1", ack_envelope())
    owner.router.close(call)
    successor = owner.open()
    awaited_inbox(successor)
    owner.deliver(inbox, ack_envelope(stream="orders"))
    assert owner.router.acks_malformed == 4
    assert owner.router.acks_late == 2
    assert successor.responses.take_answers() == b""


def test_many_calls_share_the_router(owner):
    calls = [owner.open() for _ in range(200)]
    for call in calls[::2]:
        owner.router.close(call)
    assert len(owner.router) == 100
    for number, call in enumerate(calls[1::2]):
        owner.deliver(awaited_inbox(call), ack_envelope(stream="orders", offset=number))
        (answer,) = unframe(call.responses.take_answers(), api_pb2.PublishResponse)
        assert answer.ack.offset == number


@settings(max_examples=soak(100, 300), deadline=None)
@given(st.binary(max_size=100))
def test_random_requests_are_refused_or_published(data):
    owner = Owner()
    call = owner.open()
    try:
        request = api_pb2.PublishRequest.FromString(data)
    except Exception:
        request = None
    try:
        call.feed(frame(data))
    except ValueError:
        return
    assert request is not None
    sent = publishes(call.upstream.take())
    answers = unframe(call.responses.take_answers(), api_pb2.PublishResponse)
    assert len(sent) + len(answers) == 1
    if sent:
        assert (sent[0][1].key, sent[0][1].value) == (request.key, request.value)
        assert sent[0][1].headers == request.headers


@settings(max_examples=100, deadline=None)
@given(st.binary(min_size=1, max_size=2000), st.integers(1, 700), st.integers(1, 2**31 - 1))
def test_data_frames_carry_every_byte(data, size, stream_id):
    framed = data_frames(stream_id, data, size)
    carried = b""
    while framed:
        length = int.from_bytes(framed[:3], "big")
        assert 0 < length <= size
        assert framed[3:5] == b"\0\0"
        assert int.from_bytes(framed[5:9], "big") == stream_id
        carried += framed[9 : 9 + length]
        framed = framed[9 + length :]
    assert carried == data


def test_unary_publish_equals_a_streamed_one(owner):
    request = api_pb2.PublishRequest(
        key=b"k", value=b"v", stream="orders", partition=2, headers={"a": b"1"}, correlationId="c",
        ackPolicy="ALL", expectedOffset=-1,
    )  # fmt: skip
    one, many = owner.open(unary=True), owner.open()
    assert one.offer(request.SerializeToString())
    many.feed(frame(request))
    [(subject, message)] = publishes(one.upstream.take())
    message.ackInbox = message.ackInbox.replace(one.responses.inbox.decode(), many.responses.inbox.decode())
    assert publishes(many.upstream.take()) == [(subject, message)]


@pytest.mark.parametrize("fields", [{"ackInbox": "mine"}, {"partition": 2}, {"value": bytes(300)}])
def test_offer_of_a_request_that_has_to_wait_has_no_effect(owner, fields):
    owner.table.get(b"orders").mark(2, readonly=False, waiting=True)
    call, quota = owner.open(max_payload=250, unary=True), TokenBucketQuotaBase(10, True, False)
    call.meter = QuotaMeter((quota,), "ann", lambda: 0)
    assert not call.offer(api_pb2.PublishRequest(stream="orders", **fields).SerializeToString())
    assert not call.offer(b"\xff")
    assert call.upstream.take() == call.responses.take_answers() == b""
    assert (call.responses.outstanding, call.published, quota.buckets) == (0, False, {})
    assert call.offer(api_pb2.PublishRequest(stream="orders").SerializeToString())


def test_quotas_are_charged_together_or_not_at_all(owner):
    messages, of_streams = TokenBucketQuotaBase(2, True, False), TokenBucketQuotaBase(1000, False, True)
    messages.slice = 2
    call = owner.open()
    call.meter = QuotaMeter((of_streams, messages), "ann", lambda: 0)
    refused = frame(api_pb2.PublishRequest(stream="orders", partition=9))
    good = frame(api_pb2.PublishRequest(stream="orders", value=bytes(90)))  # of 100 bytes
    assert call.feed(refused * 5 + good * 9) == 5 * len(refused) + 3 * len(good)
    assert (type(call.wait), call.wait.charge) == (QuotaExceeded, (messages, "ann", 1))
    assert of_streams.available_at("orders", 0) == pytest.approx(700)
    # The call has waited for its turn, in which it may take a slice.
    messages.charge_at("ann", 1, 0)
    call.wait.resume()
    assert call.feed(good * 6) == 2 * len(good)
    assert call.feed(good * 4) == 0
    assert (messages.available_at("ann", 0), of_streams.available_at("orders", 0)) == pytest.approx((-3, 500))


def test_each_message_gets_one_answer_in_any_order_of_acks(owner):
    call = owner.open()
    for number in range(100):
        call.feed(frame(api_pb2.PublishRequest(stream="orders", correlationId=f"{number}")))
    sent = [message for _, message in publishes(call.upstream.take())]
    acked = sent[::3] + sent[1::3]
    random.Random(1).shuffle(acked)
    for message in acked:
        ack = ack_envelope(stream="orders", correlationId=message.correlationId)
        owner.deliver(message.ackInbox.encode(), ack)
    answers = unframe(call.responses.take_answers(), api_pb2.PublishResponse)
    assert [answer.correlationId for answer in answers] == [message.correlationId for message in acked]
    assert call.responses.outstanding == 33
    owner.router.lose("no NATS")
    lost = unframe(call.responses.take_answers(), api_pb2.PublishResponse)
    assert [answer.correlationId for answer in lost] == [message.correlationId for message in sent[2::3]]
    assert {answer.asyncError.message for answer in lost} == {
        "no NATS: the message may have been stored or not"
    }
    assert call.responses.outstanding == 0
    for message in sent[2::3]:  # NATS has them after all
        owner.deliver(message.ackInbox.encode(), ack_envelope(stream="orders"))
    assert call.responses.take_answers() == b""
    call.feed(frame(api_pb2.PublishRequest(stream="orders", correlationId="next")))
    [(_, message)] = publishes(call.upstream.take())
    owner.deliver(message.ackInbox.encode(), ack_envelope(stream="orders", correlationId="next"))
    (answer,) = unframe(call.responses.take_answers(), api_pb2.PublishResponse)
    assert (answer.correlationId, call.responses.outstanding) == ("next", 0)


def send(owner, call, *requests):
    """Publish to partitions, and return the messages that were sent to NATS."""
    for number, (stream, partition, size) in enumerate(requests):
        call.feed(
            frame(
                api_pb2.PublishRequest(
                    stream=stream, partition=partition, value=bytes(size), correlationId=f"{number}"
                )
            )
        )
    return [message for _, message in publishes(call.upstream.take())]


def failures(call):
    answers = unframe(call.responses.take_answers(), api_pb2.PublishResponse)
    return [(answer.correlationId, answer.asyncError.reasonCode) for answer in answers]


def test_messages_to_a_refused_subject_fail_and_others_wait(owner):
    owner.table.put(StreamRoute(b"copy", b"shop.orders.2", 1, False))
    call = owner.open()
    sent = send(
        owner, call, ("orders", 0, 1), ("orders", 2, 1), ("strict", 0, 1), ("copy", 0, 1), ("orders", 2, 1)
    )
    for subject in (b"shop", b"shop.orders.1", b"shop.orders.3", b"shop.orders.02", b"shop.orders.x"):
        owner.router.refuse_subject(subject, "refused")
    assert failures(call) == []
    owner.router.refuse_subject(b"shop.orders.2", "refused")
    assert sorted(failures(call)) == [("1", "INTERNAL"), ("3", "INTERNAL"), ("4", "INTERNAL")]
    assert call.responses.outstanding == 2
    owner.deliver(sent[1].ackInbox.encode(), ack_envelope(stream="orders"))
    assert failures(call) == [], "it had its answer"
    owner.deliver(sent[0].ackInbox.encode(), ack_envelope(stream="orders", correlationId="0"))
    assert failures(call) == [("0", "")]
    owner.router.lose("lost")
    assert failures(call) == [("2", "OUTCOME_UNKNOWN")]


def test_refusal_leaves_a_doubt_if_messages_were_acked_before(owner):
    call = owner.open()
    (message,) = send(owner, call, ("orders", 0, 1))
    owner.deliver(message.ackInbox.encode(), ack_envelope(stream="orders"))
    call.responses.take_answers()
    for expected in ("OUTCOME_UNKNOWN", "INTERNAL"):
        send(owner, call, ("orders", 0, 1))
        owner.router.refuse_subject(b"shop.orders", "refused")
        assert failures(call) == [("0", expected)]


def test_only_messages_above_a_new_limit_are_refused(owner):
    call = owner.open()
    send(owner, call, ("orders", 0, 1), ("orders", 0, 5000), ("orders", 0, 1))
    other = owner.open(unary=True)
    assert other.offer(api_pb2.PublishRequest(stream="orders", value=bytes(3000)).SerializeToString())
    owner.router.refuse_larger(4000, "too large", "again")
    assert failures(call) == [("1", "MESSAGE_TOO_LARGE"), ("2", "PUBLISH_AGAIN")]
    assert (call.responses.outstanding, other.responses.outstanding, other.responses.failed) == (1, 1, False)
    send(owner, call, ("orders", 0, 3000), ("orders", 0, 1))
    owner.router.refuse_larger(2000, "too large", "again")
    assert failures(call) == [("0", "OUTCOME_UNKNOWN")]
    assert (call.responses.outstanding, other.responses.outstanding) == (2, False)
    assert failures(other) == [("", "OUTCOME_UNKNOWN")]


def test_messages_behind_an_oversized_one_have_not_reached_any_stream(owner):
    owner.table.put(StreamRoute(b"logs", b"shop.logs", 1, False))
    call = owner.open()
    send(owner, call, ("orders", 0, 1), ("logs", 0, 5000), ("orders", 0, 1), ("logs", 0, 1))
    owner.router.refuse_larger(4000, "too large", "again")
    owner.router.lose("lost")
    assert sorted(failures(call)) == [
        ("0", "OUTCOME_UNKNOWN"),
        ("1", "MESSAGE_TOO_LARGE"),
        ("2", "PUBLISH_AGAIN"),
        ("3", "PUBLISH_AGAIN"),
    ]


def test_refusal_without_ack_does_not_answer_another_message(owner):
    call = owner.open()
    for policy in ("NONE", "LEADER"):
        call.feed(frame(api_pb2.PublishRequest(stream="orders", correlationId=policy, ackPolicy=policy)))
    refused, _ = (message for _, message in publishes(call.upstream.take()))
    refusal = ack_envelope(stream="orders", correlationId="NONE", ackError="UNKNOWN")
    owner.deliver(refused.ackInbox.encode(), refusal)
    (answer,) = unframe(call.responses.take_answers(), api_pb2.PublishResponse)
    assert (answer.correlationId, call.responses.outstanding) == ("NONE", 1)


@pytest.mark.parametrize("policy, wait", [("NONE", True), ("LEADER", False), ("ALL", False)])
def test_unary_publish_without_ack_has_no_inbox(owner, policy, wait):
    call = owner.open(unary=True)
    request = api_pb2.PublishRequest(stream="orders", value=b"v", ackPolicy=policy)
    call.silent = not wait
    assert call.offer(request.SerializeToString())
    assert call.responses.outstanding == 0
    assert publishes(call.upstream.take()) == [
        (
            "shop.orders",
            api_pb2.Message(stream="orders", subject="shop.orders", value=b"v", ackPolicy=policy),
        )
    ]


def open_unary(owner, subject=b"", **fields):
    """Return a unary call that has published a message, and the inbox of that message."""
    call = owner.open(unary=True)
    if subject:
        call.use_subject(subject)
    request = api_pb2.PublishRequest(**fields)
    if request.ackInbox:
        assert (call.feed(frame(request)), type(call.wait)) == (0, AckInboxUnchecked)
        call.wait.resume()
        assert call.feed(frame(request))
    else:
        assert call.offer(request.SerializeToString())
    [(_, message)] = publishes(call.upstream.take())
    return call, message.ackInbox.encode()


def test_first_ack_of_a_unary_publish_is_its_response(owner):
    call, inbox = open_unary(owner, stream="orders")
    owner.deliver(inbox, ack_envelope(stream="orders", offset=3, correlationId="c"))
    owner.deliver(inbox, ack_envelope(stream="orders", ackError="TOO_LARGE"))
    ack = api_pb2.Ack(stream="orders", offset=3, correlationId="c")
    assert unframe(call.responses.take_answers(), api_pb2.PublishResponse) == [
        api_pb2.PublishResponse(ack=ack)
    ]
    assert not call.responses.failed


def test_negative_first_ack_fails_a_unary_publish(owner):
    call, inbox = open_unary(owner, stream="orders")
    owner.deliver(inbox, ack_envelope(stream="orders", ackError="INCORRECT_OFFSET"))
    owner.deliver(inbox, ack_envelope(stream="orders"))
    assert (call.responses.failed, failures(call)) == (True, [("", "INCORRECT_OFFSET")])


def test_publish_to_a_subject_returns_a_negative_ack_of_any_stream(owner):
    call, inbox = open_unary(owner, b"anywhere")
    owner.deliver(inbox, ack_envelope(stream="other", ackError="TOO_LARGE"))
    (answer,) = unframe(call.responses.take_answers(), api_pb2.PublishResponse)
    assert answer == api_pb2.PublishResponse(ack=api_pb2.Ack(stream="other", ackError="TOO_LARGE"))


def test_ack_on_the_inbox_of_a_client_has_to_be_of_the_stream(owner):
    call, inbox = open_unary(owner, stream="orders", ackInbox="mine")
    owner.router.deliver(call, ack_envelope(stream="other"))
    assert (inbox, call.responses.outstanding) == (b"mine", 1)
    owner.router.deliver(call, b"garbage")
    assert failures(call) == [("", "INTERNAL")]


@pytest.mark.parametrize("error", ["OK", "UNKNOWN"])
def test_ack_of_another_stream_does_not_answer_a_publish(owner, error):
    call, inbox = open_unary(owner, stream="orders")
    for other in ("order", "orders2", "ORDERS", ""):
        assert owner.deliver(inbox, ack_envelope(stream=other, ackError=error)) == []
    assert (call.responses.outstanding, call.responses.take_answers()) == (1, b"")
    assert owner.deliver(inbox, ack_envelope(stream="orders", offset=7)) == [call.responses.owner]
    assert call.responses.outstanding == 0


def test_message_is_acked_only_by_its_own_stream(owner):
    """Several streams may record the subject, and each of them acks."""
    names = [f"s{number}" for number in range(20)]
    for name in names:
        owner.table.put(StreamRoute(name.encode(), b"shared", 1, False))
    call = owner.open()
    for turn in range(2):
        for name in names:
            call.feed(frame(api_pb2.PublishRequest(stream=name, correlationId=f"{turn} {name}")))
    inboxes = {}
    for _, message in publishes(call.upstream.take()):
        inboxes.setdefault(message.stream, set()).add(message.ackInbox.rpartition("-")[0])
        for name in reversed(names):
            envelope = ack_envelope(stream=name, correlationId=message.correlationId)
            owner.deliver(message.ackInbox.encode(), envelope)
    answers = unframe(call.responses.take_answers(), api_pb2.PublishResponse)
    assert [answer.correlationId for answer in answers] == [f"{turn} {n}" for turn in range(2) for n in names]
    assert all(answer.ack.stream == answer.correlationId.split()[1] for answer in answers)
    assert call.responses.outstanding == 0
    assert len(set().union(*inboxes.values())) == len(inboxes) == 20
    owner.deliver(f"{call.responses.inbox.decode()}.999-0".encode(), ack_envelope(stream="s0"))
    owner.deliver(f"{call.responses.inbox.decode()}.0-".encode(), ack_envelope(stream="s0"))
    assert call.responses.take_answers() == b""


@pytest.mark.parametrize(
    "fields, code, text",
    [
        ({"ackError": "UNKNOWN"}, "UNKNOWN", "the partition leader could not store the message"),
        (
            {"ackError": "UNKNOWN", "reason": "the disk is full"},
            "UNKNOWN",
            "the partition leader could not store the message: the disk is full",
        ),
        ({"ackError": "UNKNOWN", "reason": "x", "reasonCode": "BAD_REQUEST"}, "BAD_REQUEST", "x"),
        ({"ackError": "UNKNOWN", "reason": "x", "reasonCode": "READONLY"}, "READONLY", "x"),
        (
            {"ackError": "UNKNOWN", "reason": "the header is lost", "reasonCode": "UNKNOWN"},
            "UNKNOWN",
            "the partition leader could not store the message: the header is lost",
        ),
        ({"ackError": "INCORRECT_OFFSET"}, "INCORRECT_OFFSET", "incorrect expected offset"),
        ({"ackError": "ENCRYPTION"}, "ENCRYPTION_FAILED", "the value could not be encrypted"),
    ],
)
def test_refusal_has_a_reason(owner, fields, code, text):
    call = owner.open()
    owner.deliver(awaited_inbox(call), ack_envelope(stream="orders", correlationId="c", **fields))
    (answer,) = unframe(call.responses.take_answers(), api_pb2.PublishResponse)
    assert (answer.asyncError, answer.correlationId) == (
        api_pb2.PublishAsyncError(code=code, message=text, reasonCode=code),
        "c",
    )
