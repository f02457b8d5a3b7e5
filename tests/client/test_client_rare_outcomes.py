"""Rare outcomes in small parts of the client, which a real server does not produce on demand."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

import liftbridge.client as lc
from liftbridge.client._connections import credentials
from liftbridge.client._publish.single import refusal_of
from liftbridge.client._streams.existing_stream import check_existing_stream
from liftbridge.client.errors import StatusCode
from liftbridge.proto.api_pb2 import Ack
from liftbridge.protocol.reasons import Reason

pytestmark = pytest.mark.quick


async def unavailable(*args, **kwargs):
    raise lc.UnavailableError(StatusCode.UNAVAILABLE, "no server")


@pytest.mark.parametrize(
    ("fields", "kind", "text"),
    [
        ({"ackError": Ack.INCORRECT_OFFSET}, lc.IncorrectOffsetError, "incorrect expected offset"),
        ({"ackError": Ack.TOO_LARGE}, lc.MessageTooLargeError, "clustering.replication.max.bytes"),
        ({"ackError": Ack.ENCRYPTION}, lc.PublishError, "could not be encrypted"),
        ({"reasonCode": Reason.READONLY, "reason": "readonly"}, lc.PartitionReadonlyError, "readonly"),
        ({"reason": "no space"}, lc.PublishError, "stream 's' could not store the message: no space"),
    ],
)
def test_negative_ack_becomes_an_error_of_its_own_type(fields, kind, text):
    error = refusal_of(Ack(stream="s", **{"ackError": Ack.UNKNOWN, **fields}))
    assert type(error) is kind
    assert text in str(error)


@pytest.mark.parametrize("wrong", [{"timeout": 0}, {"stream_window": 65_535}, {"stream_window": 1 << 31}])
def test_option_outside_its_range_is_refused(wrong):
    with pytest.raises(ValueError, match=next(iter(wrong))):
        lc.Options(**wrong)


async def test_token_file_is_polled_and_its_last_token_outlives_it(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(credentials, "_FILE_POLL_INTERVAL", 3600)
    path = tmp_path / "token"
    path.write_text("first")
    provider = credentials.AuthTokenProvider(path)
    assert await provider.current() == ("first", True)
    path.write_text("the-second")
    assert await provider.current() == ("first", False)
    provider.invalidate_token("first")
    assert await provider.current() == ("the-second", True)
    path.unlink()
    provider.invalidate_token("the-second")
    assert await provider.current() == ("the-second", True)
    assert "No such file or directory; the token that was read before stays in use" in caplog.text


async def test_another_event_loop_gets_the_last_token_of_a_function():
    provider = credentials.AuthTokenProvider(iter(["first", "second"]).__next__)
    await provider.current()
    copy = provider.for_another_loop()
    assert (await copy.current(), copy.renewable) == (("first", True), False)


async def no_streams(*args, **kwargs):
    return {}


@pytest.mark.parametrize("streams", [unavailable, no_streams])
async def test_existing_stream_with_unknown_settings_is_compared_by_its_metadata(streams, caplog):
    info = SimpleNamespace(name="s", subjects=("s",), partitions={0: SimpleNamespace(replicas=("a",))})
    asked = {"subjects": ["s"], "partitions": 1, "replication_factor": 3, "settings": {"min_isr": 2}}
    await check_existing_stream(info, SimpleNamespace(streams=streams), **asked, timeout=1)
    (warning,) = caplog.messages
    assert "asked for: replicas: 1, not 3. " in warning


def test_unusable_certificate_is_not_blamed_on_a_pass_phrase(tmp_path):
    (path := tmp_path / "me.pem").write_text("no certificate")
    with pytest.raises((OSError, ValueError)) as refused:
        lc.tls_context(certificate=path, password="unused")
    assert "pass phrase" not in str(refused.value)
