"""`SocketConnection` on real sockets: with and without TLS, and with and without epoll."""

import random
import socket
import ssl
from contextlib import suppress

import pytest
import trio
import trio.testing
import trustme

from liftbridge.net import poller
from liftbridge.net.sockets import ReadCycle, SendBuffer, SocketConnection, wait_sent

CA = trustme.CA()
SERVER, CLIENT = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
CA.issue_cert("localhost").configure_cert(SERVER)
CA.configure_trust(CLIENT)


async def connected(tls, session=None):
    """Return our connection, and Trio's own stream as its peer."""
    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    async with listener:
        theirs = await trio.open_tcp_stream(*listener.socket.getsockname())
        ours = SocketConnection((await listener.accept()).socket, ReadCycle())
    ours.socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 65536)
    if tls:
        theirs = trio.SSLStream(theirs, CLIENT, server_hostname="localhost")
        if session is not None:
            theirs.session = session
        async with trio.open_nursery() as handshake:
            handshake.start_soon(theirs.do_handshake)
            await ours.start_tls(SERVER)
    return ours, theirs


@pytest.fixture(params=["plain", "tls", "plain without epoll", "tls without epoll"])
async def pair(request, monkeypatch):
    monkeypatch.setattr(poller, "POSSIBLE", poller.POSSIBLE and "without" not in request.param)
    ours, theirs = await connected("tls" in request.param)
    yield ours, theirs
    ours.close()
    await trio.aclose_forcefully(theirs)


async def receive(stream, size):
    received = bytearray()
    while len(received) < size:
        received += await stream.receive_some(1 << 16)
    return received


def fill(connection):
    """Write until the socket refuses bytes, and return all that were written."""
    written, rng = b"", random.Random(1)
    while not connection.output.queued:
        with connection.read_cycle:
            connection.output.write(data := rng.randbytes(20_000))
        written += data
    return written


async def test_output_of_a_turn_is_sent_at_its_end_even_after_an_exception(pair):
    ours, theirs = pair

    def more():
        ours.output.write(b"more ")
        assert ours.read_cycle.before_end(lambda: ours.output.write(b"last"))

    with suppress(ValueError), ours.read_cycle:
        assert ours.read_cycle.before_end(more)
        ours.output.write(b"one ")
        assert ours.read_cycle.before_end(more)
        assert ours.output.queued == 4
        raise ValueError("a bad frame")
    assert ours.output.queued == 0
    assert await theirs.receive_some() == b"one more last"
    assert not ours.read_cycle.before_end(more), "there is no turn"


async def test_output_of_tasks_is_sent_together(pair):
    ours, theirs = pair
    for _ in range(2):
        ours.output.write(b"one ")
        ours.output.write(b"two")
        assert await theirs.receive_some() == b"one two"


async def test_a_full_socket_keeps_the_order_of_small_and_large_writes(pair):
    ours, theirs = pair
    expected, received, rng = fill(ours), b"", random.Random(2)
    for _ in range(40):
        ours.output.write(data := rng.randbytes(rng.choice([10, 5000, 200_000])))
        expected += data
        received += await theirs.receive_some(30_000)
    assert received + await receive(theirs, len(expected) - len(received)) == expected
    assert ours.output.queued == 0


async def test_urgent_output_overtakes_only_writes_that_have_not_begun(pair):
    ours, theirs = pair
    begun = fill(ours)
    ours.output.write(b"later")
    ours.output.write_urgent(b"now ")
    assert await receive(theirs, len(begun) + 9) == begun + b"now later"


async def test_a_buffer_that_is_replaced_is_sent_first_and_keeps_later_writes(pair):
    ours, theirs = pair
    expected = fill(ours) + b"old new"
    ours.output.write(b"old ")
    new = SendBuffer(ours.read_cycle)
    new.write(b"new")
    old = ours.replace_output(new)
    old.write(b"for the next connection")
    assert await receive(theirs, len(expected)) == expected
    assert (old.take(), old.queued, new.queued) == (b"for the next connection", 0, 0)


async def test_reading_can_pause_and_gets_everything_before_the_end(pair, nursery):
    ours, theirs = pair
    sent, received = random.Random(3).randbytes(2_000_000), bytearray()
    # The peer must read the TLS session tickets, because closing with unread input resets the connection.
    ours.output.write(b"hello")
    assert await receive(theirs, 5) == b"hello"

    async def send():
        await theirs.send_all(sent)
        await theirs.aclose()

    nursery.start_soon(send)
    while await ours.read(lambda data: received.extend(data) or False):
        pass
    assert received == sent


async def test_a_failed_write_wakes_writers_and_is_raised_by_the_reader(pair):
    ours, theirs = pair
    fill(ours)
    await trio.aclose_forcefully(theirs)
    while ours.output.queued:
        await wait_sent(ours.output)
    with pytest.raises(ConnectionError):
        await ours.read(lambda _: True)


async def test_closing_a_full_socket_wakes_writers(pair):
    ours, _ = pair
    fill(ours)
    output = ours.output
    async with trio.open_nursery() as writers:
        writers.start_soon(wait_sent, output)
        await trio.testing.wait_all_tasks_blocked()
        ours.close()
    assert (output.queued, output.has_room()) == (0, False)


async def test_finish_sends_everything_and_then_close_notify(pair):
    ours, theirs = pair
    expected = fill(ours) + b"goodbye"
    ours.output.write(b"goodbye")
    async with trio.open_nursery() as tasks:
        tasks.start_soon(ours.finish)
        assert await receive(theirs, len(expected)) == expected
        assert await theirs.receive_some() == b""  # Trio raises an error if TLS ends without close_notify
        await theirs.aclose()


async def test_session_tickets_resume_a_session():
    session = None
    for reused in (False, True):
        ours, theirs = await connected(True, session)
        ours.output.write(b"hello")
        assert await theirs.receive_some() == b"hello"
        assert theirs.session_reused == reused
        session = theirs.session
        ours.close()
        await theirs.aclose()


async def test_a_forged_record_is_an_error_after_the_data_before_it():
    ours, theirs = await connected(True)
    await theirs.send_all(b"genuine")
    await theirs.transport_stream.send_all(b"\x17\x03\x03\x00\x20" + bytes(32))
    received = bytearray()
    with pytest.raises(ssl.SSLError):
        await ours.read(lambda data: received.extend(data) or True)
    assert received == b"genuine"
    ours.close()
    await trio.aclose_forcefully(theirs)
