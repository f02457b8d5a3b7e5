"""Refused, revoked and restored NATS subscriptions, with a real nats-server."""

import pytest
import trio
from nats_connections import SECONDS, Inbox, Peer, connected, publish, start

from liftbridge.net.nats.connection import NatsConnection
from liftbridge.net.nats.subscriber import NatsPermissionError
from liftbridge.net.nats.transport import NatsCredentials

LOGIN = NatsCredentials(user="u", password="p")
ADVICE = "let the NATS user of this server subscribe there"


def allowed_but(*denied):
    """The configuration of a NATS server whose user may subscribe to everything but these subjects."""
    subjects = ", ".join(f"'{subject}'" for subject in denied)
    permissions = f"{{ subscribe: {{ deny: [{subjects}] }} }}"
    return f"authorization {{ users: [{{ user: u, password: p, permissions: {permissions} }}] }}"


def reason(subject):
    return f'Permissions Violation for Subscription to "{subject}"; {ADVICE}'


class Changes:
    """The arguments of all calls of `on_change`."""

    def __init__(self):
        self.told = []
        self.news = trio.Event()

    def __call__(self, refusal):
        self.told.append(refusal)
        self.news.set()
        self.news = trio.Event()

    async def wait(self, *told):
        """Wait for all calls so far."""
        with trio.move_on_after(SECONDS):
            while len(self.told) < len(told):
                await self.news.wait()
        assert self.told == list(told)


async def check_delivered_once(connection, subject, *inboxes):
    """A message comes to each inbox, and once."""
    before = [len(inbox.values) for inbox in inboxes]
    await connection.send(publish(subject, b"v"))
    await connection.flush()  # NATS has sent all copies in front of the answer
    assert [len(inbox.values) for inbox in inboxes] == [count + 1 for count in before]


async def test_subscription_revoked_by_a_reload_is_restored(tmp_path, log):
    with start(tmp_path, allowed_but("x")) as nats:
        async with connected(nats.url, credentials=LOGIN) as connection:
            plain, grouped, other = Inbox(), Inbox(), Inbox()
            changes, of_group = Changes(), Changes()
            await connection.subscriptions.subscribe("a", plain.sink, on_change=changes)
            await connection.subscriptions.subscribe("a", grouped.sink, "group", on_change=of_group)
            await connection.subscriptions.subscribe("b", other.sink)
            await changes.wait("")
            assert connection.subscriptions.missing == {}
            assert connection.subscriptions.refusals == 0

            nats.reload(allowed_but("a"))
            await changes.wait("", reason("a"))
            in_group = f'Permissions Violation for Subscription to "a" using queue "group"; {ADVICE}'
            await of_group.wait("", in_group)
            assert connection.subscriptions.missing.keys() == {"a"}
            assert connection.subscriptions.refusals == 2
            await log.wait("NATS does not deliver 'a': Permissions .*; asking again until it does$")
            await check_delivered_once(connection, "b", other)

            nats.reload(allowed_but("x"))
            await changes.wait("", reason("a"), "")
            await of_group.wait("", in_group, "")
            await log.wait("NATS delivers again: 'a'")
            assert connection.subscriptions.missing == {}
            await check_delivered_once(connection, "a", plain, grouped)
            await check_delivered_once(connection, "b", other)
            assert connection.subscriptions.refusals == 2
            assert connection.reconnects == 0


async def test_refused_subscription_is_retried(tmp_path):
    with start(tmp_path, allowed_but("a")) as nats:
        async with connected(nats.url, credentials=LOGIN) as connection:
            inbox, changes = Inbox(), Changes()
            sid = await connection.subscriptions.subscribe("a", inbox.sink, on_change=changes)
            assert changes.told == [reason("a")]
            assert connection.subscriptions.missing == {"a": reason("a")}
            nats.reload(allowed_but("x"))
            await changes.wait(reason("a"), "")
            await check_delivered_once(connection, "a", inbox)
            connection.subscriptions.unsubscribe(sid)
            assert connection.subscriptions.refusals == 1


async def test_permission_changes_during_an_outage_apply(tmp_path):
    with start(tmp_path, allowed_but("b")) as nats:
        async with connected(nats.url, credentials=LOGIN) as connection:
            first, second = Inbox(), Inbox()
            changes, others = Changes(), Changes()
            await connection.subscriptions.subscribe("a", first.sink)
            await connection.subscriptions.subscribe("a", first.sink, on_change=changes)
            await connection.subscriptions.subscribe("b", second.sink, on_change=others)
            nats.stop()
            nats.config = allowed_but("a")
            await trio.to_thread.run_sync(nats.start)
            await changes.wait("", reason("a"))
            await others.wait(reason("b"), "")
            assert connection.subscriptions.missing == {"a": reason("a")}
            nats.reload(allowed_but("x"))
            await changes.wait("", reason("a"), "")
            with trio.fail_after(SECONDS):
                while connection.subscriptions.missing:
                    await trio.sleep(0.01)
            await connection.send(publish("a", b"v"))
            await connection.flush()
            assert first.values == [b"v"] * 2, "one for each subscription, also for that without `on_change`"


async def test_subscription_limit_is_reported(tmp_path):
    exceeded = "maximum subscriptions exceeded; raise max_subscriptions of the NATS server or account"
    with start(tmp_path, "max_subscriptions: 2") as nats:
        async with connected(nats.url) as connection:
            inboxes = [Inbox() for _ in range(4)]
            changes = [Changes() for _ in range(4)]
            sids = [0] * 4

            async def subscribe(number):
                sids[number] = await connection.subscriptions.subscribe(
                    f"s{number}", inboxes[number].sink, on_change=changes[number]
                )

            # All at once: the error names no subject, and the right ones have to be found missing.
            async with trio.open_nursery() as together:
                for number in range(4):
                    together.start_soon(subscribe, number)
            taken = [number for number in range(4) if changes[number].told == [""]]
            refused = [number for number in range(4) if changes[number].told == [exceeded]]
            assert (len(taken), len(refused)) == (2, 2)
            assert connection.subscriptions.missing == {f"s{number}": exceeded for number in refused}
            with pytest.raises(NatsPermissionError, match="maximum subscriptions exceeded"):
                await connection.subscriptions.subscribe("one.more", Inbox().sink)

            connection.subscriptions.unsubscribe(sids[taken[0]])
            with trio.fail_after(SECONDS):
                while len(connection.subscriptions.missing) == 2:
                    await trio.sleep(0.01)
            (now,) = [number for number in refused if changes[number].told == [exceeded, ""]]
            for number in (taken[1], now):
                await check_delivered_once(connection, f"s{number}", inboxes[number])
            assert connection.reconnects == 0


@pytest.mark.parametrize(
    "subject, config, words",
    [
        ("a..b", "", "Invalid Subject; choose another subject"),
        ("a.b.c", "max_sub_tokens: 2", "too many tokens; raise max_sub_tokens"),
        ('"', allowed_but('"'), ADVICE),
    ],
)
async def test_every_refused_subscription_is_detected(tmp_path, subject, config, words):
    with start(tmp_path, config) as nats:
        async with connected(nats.url, credentials=LOGIN) as connection:
            await connection.subscriptions.subscribe("a", Inbox().sink)
            with pytest.raises(NatsPermissionError) as refused:
                await connection.subscriptions.subscribe(subject, Inbox().sink)
            assert f"NATS refuses the subscription to {subject!r}: " in str(refused.value)
            assert words in str(refused.value)
            assert connection.subscriptions.missing == {}
            await connection.subscriptions.subscribe(subject, Inbox().sink, on_change=Changes())
            assert connection.subscriptions.missing.keys() == {subject}


async def test_many_refused_subscriptions_are_logged_in_one_line(tmp_path, log):
    with start(tmp_path, allowed_but("x")) as nats:
        async with connected(nats.url, credentials=LOGIN) as connection:
            inbox = Inbox()
            async with trio.open_nursery() as together:
                for number in range(1000):
                    together.start_soon(connection.subscriptions.subscribe, f"a.{number}", inbox.sink)
            nats.reload(allowed_but("a.*"))
            with trio.fail_after(SECONDS):
                while len(connection.subscriptions.missing) < 1000:
                    await trio.sleep(0.01)
            nats.reload(allowed_but("x"))
            with trio.fail_after(SECONDS):
                while connection.subscriptions.missing:
                    await trio.sleep(0.01)
            await log.wait("NATS delivers again")
            assert len([line for line in log.lines if "does not deliver" in line]) < 10
            await connection.send(b"".join(publish(f"a.{number}", b"%d" % number) for number in range(1000)))
            await connection.flush()
            assert inbox.values == [b"%d" % number for number in range(1000)]


async def test_subscriptions_return_with_a_restored_user(tmp_path, log):
    with start(tmp_path, allowed_but("x")) as nats:
        async with connected(nats.url, credentials=LOGIN) as connection:
            inbox, changes = Inbox(), Changes()
            await connection.subscriptions.subscribe("a", inbox.sink, on_change=changes)
            nats.reload("authorization { users: [{ user: other, password: p }] }")
            await log.wait("no NATS yet.*Authorization Violation")
            nats.reload(allowed_but("x"))
            with trio.fail_after(SECONDS):
                await connection.wait_connected()
            await check_delivered_once(connection, "a", inbox)
            assert changes.told == [""], "NATS never said that it does not deliver"


HELLO = b'INFO {"version": "2.15.0", "max_payload": 1048576}\r\n'


async def test_late_pong_restores_no_refused_subscription(nursery):
    # NATS takes the subscription, delivers a message, and takes it away before it answers the PING behind it.
    revoked = b'-ERR \'Permissions Violation for Subscription to "a" (sid "1")\'\r\n'
    peer = Peer(HELLO, b"PONG\r\n", b"MSG a 1 1\r\nv\r\n" + revoked + b"PONG\r\n", close=False)
    await nursery.start(peer.run)
    connection = NatsConnection([peer.url], name="n", purpose="p", credentials=NatsCredentials())
    inbox = Inbox()
    told = Changes()

    def on_change(refusal):
        assert inbox.values == [b"v"]
        told(refusal)

    await connection.subscriptions.subscribe("a", inbox.sink, on_change=on_change)
    async with connected(peer.url, connection=connection):
        await told.wait(reason("a"))
        assert connection.subscriptions.missing == {"a": reason("a")}
