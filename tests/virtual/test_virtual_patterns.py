"""A group that reads a pattern follows the streams and the rights, and misses and repeats nothing."""

from collections import defaultdict
from pathlib import Path

import trio
from virtual_cluster import raw_rpc, servers
from virtual_cluster.bystanders import MODEL
from virtual_cluster.calls import create, deadline, poll, poll_for, refused, rpc, send
from virtual_cluster.moments import create_unfinished_upgrade
from virtual_cluster.raw_rpc import CallEndedError, open_call
from virtual_cluster.scenarios import scenario
from virtual_cluster.small_group import next_of
from virtual_cluster.steps import wait_healthy

from liftbridge.admin.token_updates import change_token_file
from liftbridge.client import StatusCode
from liftbridge.core.metadata import validation
from liftbridge.proto import api_pb2
from liftbridge.proto.api_pb2 import ConsumeResponse
from liftbridge.protocol import token_file
from liftbridge.protocol.feature_levels import FeatureLevel

CURSORS = {"cursors.stream.partitions": 1}
NEW_ONLY = {"position": api_pb2.NEW_ONLY}
SETTLED = 12  # longer than a lease, and than any pause before a partition is read again


class Member:
    """A member of the group "g", which commits every response and calls again after UNAVAILABLE.

    Attributes:
        values: the values that it has received, by stream.
        notices: its ASSIGNED and REVOKED responses.
    """

    def __init__(self, cluster, server, name, streams=("orders.*",), login=None, **settings):
        self.values = defaultdict(list)
        self.notices = []
        self.share = set()
        self.calls = 0
        self.joined = trio.Event()
        self._ended = trio.Event()
        self._settings = {"groupId": "g", "consumerId": name, "streams": streams} | settings
        cluster.tasks.start_soon(self._run, server, login)

    @property
    def streams(self):
        return {stream for stream, _ in self.share}

    async def close(self):
        await self._call.half_close()
        await self._ended.wait()

    async def _run(self, server, login):
        while not self._ended.is_set():
            self.calls += 1
            self.share = set()
            async with open_call(server, "Consume", metadata=login, open=self._settings) as self._call:
                try:
                    while True:
                        await self._handle(await self._call.receive())
                except CallEndedError as error:
                    assert error.code in (StatusCode.OK, StatusCode.UNAVAILABLE), error
                    if error.code is StatusCode.OK:
                        self._ended.set()

    async def _handle(self, response):
        if response.records:
            self.values[response.stream] += [record.value for record in response.records]
        elif response.kind == ConsumeResponse.HEARTBEAT:
            self.joined.set()
        elif response.kind in (ConsumeResponse.ASSIGNED, ConsumeResponse.REVOKED):
            self.notices.append((response.kind, response.stream, response.partition))
            self.share ^= {(response.stream, response.partition)}
        if not self._call.is_half_closed:
            await self._call.send(commit=response.id)


async def joined(*arguments, **settings):
    member = Member(*arguments, **settings)
    await member.joined.wait()
    return member


async def create_with(stream, *values):
    await create("s1", stream, subject=f"subject.{stream}")
    for value in values:
        await send("s1", value, stream)


async def first_response(streams, login=None):
    async with open_call("s1", "Consume", metadata=login, open={"groupId": "g", "streams": streams}) as call:
        return await call.receive()


async def described():
    (group,) = (await rpc("s1", "DescribeGroups", groups=["g"])).groups
    return group


@scenario
async def test_later_streams_are_read_from_their_first_message(cluster):
    await servers.form_quiet(cluster, CURSORS | {"activity.stream.enabled": True}, size=1)
    for stream in ("orders.old", "orders.again", "ordersx"):
        await create_with(stream, b"before")
    member = await joined(cluster, "s1", "m", start=NEW_ONLY)
    await send("s1", b"after", "orders.old")
    await create_with("orders.new", b"first")
    await create_with("orders.new.dead", b"letter")
    await rpc("s1", "DeleteStream", name="orders.again")
    await create_with("orders.again", b"again")
    await poll_for(
        {"orders.old": [b"after"], "orders.new": [b"first"], "orders.again": [b"again"]},
        lambda: member.values,
    )
    await member.close()

    await rpc("s1", "DeleteStream", name="orders.old")
    for stream in ("orders.old", "orders.unseen"):
        await create_with(stream, b"unattended")
    await servers.restart(cluster, "s1")
    member = await joined(cluster, "s1", "m", start={"position": api_pb2.TIMESTAMP, "timestamp": 2**62})
    await poll_for({"orders.old": [b"unattended"], "orders.unseen": [b"unattended"]}, lambda: member.values)
    await member.close()
    lags = {position.stream: position.lag for position in (await described()).positions}
    assert lags == dict.fromkeys(("orders.again", "orders.new", "orders.old", "orders.unseen"), 0)

    await rpc("s1", "ResetGroup", group="g", stream="orders.new", earliest=True)
    member = await joined(cluster, "s1", "m", start=NEW_ONLY)
    await poll_for({"orders.new": [b"first"]}, lambda: member.values)
    await member.close()

    await rpc("s1", "DeleteGroup", group="g")  # so the group begins again, and no stream is later than that
    member = await joined(cluster, "s1", "m", ["orders.*", "_*", "ordersx"], start=NEW_ONLY)
    await trio.sleep(SETTLED)
    assert not member.values and member.streams == {*lags, "ordersx"}


@scenario
async def test_group_with_positions_but_no_record_of_its_pattern_skips_nothing(cluster):
    """A restored group is in this state."""
    await servers.form_quiet(cluster, CURSORS, size=1)
    await create_with("orders.1", b"read")
    await rpc("s1", "SetCursor", stream="orders.1", cursorId="__group:g", offset=0)
    await create_with("orders.2", b"unread")
    member = Member(cluster, "s1", "a", start=NEW_ONLY)
    await trio.sleep(SETTLED)
    assert member.values == {"orders.2": [b"unread"]}


@scenario
async def test_pattern_waits_for_more_streams(cluster):
    await servers.form_quiet(cluster, CURSORS, size=1)
    for pattern in ("orders.>", "orders.*.eu", "a b*"):
        with refused(StatusCode.INVALID_ARGUMENT, pattern):
            await first_response([pattern])
    with refused(StatusCode.FAILED_PRECONDITION, "there is no stream 'missing'"):
        await first_response(["orders.*", "missing"])
    orders = await joined(cluster, "s1", "orders", start=NEW_ONLY)
    bills = await joined(cluster, "s1", "bills", ["bills.*"])
    await create_with("orders.1", b"order")
    await create_with("bills.1", b"bill")
    await rpc("s1", "SetStreamReadonly", name="orders.1", readonly=True)
    await trio.sleep(SETTLED)
    assert (orders.values, bills.values) == ({"orders.1": [b"order"]}, {"bills.1": [b"bill"]})
    await rpc("s1", "DeleteStream", name="orders.1")
    await trio.sleep(SETTLED)
    assert not orders.share and orders.calls == 1
    subscribed = {member.consumer: len(member.streams) for member in (await described()).members}
    assert subscribed == {"orders": 0, "bills": 1}


@scenario
async def test_imported_stream_with_a_wildcard_in_its_name_is_no_pattern(cluster):
    await servers.form_quiet(cluster, CURSORS, size=1)
    validation._check_name = lambda _: None  # an import keeps the names of the original server
    for number, name in enumerate(("a*", "b>", "ab")):
        await create("s1", name, subject=f"s{number}")
    member = await joined(cluster, "s1", "m", ["a*", "b>", "orders.*"])
    await trio.sleep(SETTLED)
    assert member.streams == {"a*", "b>"}


@scenario
async def test_pattern_is_refused_while_a_rollback_is_possible(cluster):
    create_unfinished_upgrade(cluster.machine("s1").disk.directory, "s1")
    await cluster.form(CURSORS, size=1)
    await create_with("orders.old", b"before")
    with refused(StatusCode.FAILED_PRECONDITION, "cannot read the pattern 'orders.*' yet: the upgrade"):
        await first_response(["orders.*"])
    assert (await rpc("s1", "Status")).upgrade.feature_level < FeatureLevel.GROUP_PATTERNS
    await rpc("s1", "FinishUpgrade")
    member = await joined(cluster, "s1", "m", start=NEW_ONLY)
    await send("s1", b"after", "orders.old")
    await poll_for({"orders.old": [b"after"]}, lambda: member.values)


@scenario
async def test_call_with_the_same_id_keeps_the_streams_of_the_broken_one(cluster):
    await servers.form_quiet(cluster, CURSORS, size=1)
    for number in range(4):
        await create_with(f"orders.{number}", b"first")
    settings = {"groupId": "g", "consumerId": "broken", "streams": ["orders.*"]}
    other = await joined(cluster, "s1", "other")
    await poll_for(4, lambda: len(other.values))
    async with open_call("s1", "Consume", open=settings) as call:
        assigned = await next_of(call, ConsumeResponse.ASSIGNED)
        await call.send(commit=assigned.id)
        await send("s1", b"uncommitted", assigned.stream)
        await next_of(call, ConsumeResponse.RECORDS)
    await poll_for(2, lambda: len(other.share))
    other.notices.clear()
    again = await joined(cluster, "s1", "broken")
    await trio.sleep(SETTLED)
    assert again.values == {assigned.stream: [b"uncommitted"]}
    assert len(again.share) == 2 and not other.notices


@scenario
async def test_one_more_of_1000_streams_moves_no_partition(cluster):
    await servers.form_quiet(cluster, CURSORS, size=1)
    for number in range(1000):
        await create("s1", f"orders.{number}", subject=f"order{number}")
    members = [await joined(cluster, "s1", name) for name in "abc"]
    await poll_for([333, 333, 334], lambda: sorted(len(member.share) for member in members))
    for member in members:
        member.notices.clear()
    await create("s1", "orders.more", partitions=5)
    await send("s1", b"first", "orders.more")
    await poll(lambda: any(member.values for member in members))
    await poll_for([335] * 3, lambda: [len(member.share) for member in members])
    notices = sorted(notice for member in members for notice in member.notices)
    assert notices == [(ConsumeResponse.ASSIGNED, "orders.more", partition) for partition in range(5)]


@scenario
async def test_nothing_is_missed_or_repeated_while_streams_change_and_the_coordinator_dies(cluster):
    await servers.form_quiet(cluster, CURSORS)
    await servers.wait_isr(cluster, stream="__cursors")
    members = [await joined(cluster, server, server, start=NEW_ONLY) for server in ("s2", "s3")]
    assert (await described()).coordinator == "s1"
    published = []

    def received():
        return sorted(value for member in members for values in member.values.values() for value in values)

    async def publish(stream, turn):
        for partition in (0, 1):
            value = b"%02d %s %d" % (turn, stream.encode(), partition)
            headers = {"Nats-Msg-Id": value}
            await poll(lambda: send("s2", value, stream, partition=partition, headers=headers))  # noqa: B023
            published.append(value)

    live = []
    for turn in range(12):
        if len(live) == 3:
            await poll_for(sorted(published), received)
            await rpc("s2", "DeleteStream", name=live.pop(0))
        live.append(f"orders.{turn % 4}" if turn < 8 else f"orders.{turn}")
        replicas = 3 if cluster.is_running("s1") else 2
        await create("s2", live[-1], partitions=2, replicationFactor=replicas)
        if turn == 4:
            cluster.kill("s1")  # before it can subscribe the members to the new stream
        for stream in live:
            await publish(stream, turn)
        if turn == 7:
            await servers.start(cluster, "s1")
            await wait_healthy(cluster)
            members.append(await joined(cluster, "s1", "s1", start=NEW_ONLY))
    await trio.sleep(SETTLED)
    assert received() == sorted(published)
    assert sorted(len(member.share) for member in members) == [2, 2, 2]


@scenario
async def test_members_get_only_the_streams_that_they_may_read(cluster):
    entries, logins = [], {}
    for name in ("root", "eu", "all", "filed"):
        entry, token = token_file.with_token(name, token_file.NEVER, is_admin=name == "root")
        entries.append(entry)
        logins[name] = {"authorization": f"Bearer {token}"}
        cluster.token = cluster.token or token
    change_token_file(Path("tokens"), lambda _: entries)
    Path("model").write_text(MODEL)
    Path("policy").write_text("p, filed, g, *\np, filed, orders.filed, *\n")
    files = {f"tls.client.authz.{name}": Path(name) for name in ("model", "policy", "tokens")}
    await cluster.form(CURSORS | files | {"tls.client.authz.enabled": True, "clustering.secret": "s" * 40})
    await wait_healthy(cluster)

    async def as_root(method, **fields):
        return await raw_rpc.call("s1", method, metadata=logins["root"] | deadline(30), **fields)

    async def publish(value):
        for stream in streams:
            for partition in range(3):
                await as_root(
                    "Publish", stream=stream, partition=partition, value=value, ackPolicy=api_pb2.ALL
                )

    def grant(client, stream):
        return [{"client": client, "role": "consume", "stream": stream, "group": "g"}]

    with refused(StatusCode.PERMISSION_DENIED):
        await first_response(["orders.*"], logins["eu"])
    await as_root("ChangeGrants", add=grant("eu", "orders.eu.*") + grant("all", "bills"))
    streams = ["orders.eu.1", "orders.us", "orders.filed"]
    await as_root("CreateStream", name="orders.us", subject="us", partitions=3, replicationFactor=1)
    with refused(StatusCode.PERMISSION_DENIED, "orders.us"):
        await first_response(["orders.*", "orders.us"], logins["eu"])
    eu, everything, filed = [
        await joined(cluster, server, name, login=logins[name])
        for server, name in (("s2", "eu"), ("s3", "all"), ("s1", "filed"))
    ]
    for name in ("orders.eu.1", "orders.filed"):
        await as_root("CreateStream", name=name, subject=name, partitions=3, replicationFactor=1)
    await publish(b"1")
    await trio.sleep(SETTLED)
    assert (eu.values, everything.values) == ({"orders.eu.1": [b"1"] * 3}, {})
    assert filed.values == {"orders.filed": [b"1"] * 3}

    await as_root("ChangeGrants", remove=grant("eu", "orders.eu.*"), add=grant("eu", "bills"))
    await publish(b"2")
    await trio.sleep(SETTLED)
    assert (eu.values, eu.share) == ({"orders.eu.1": [b"1"] * 3}, set())
    await filed.close()
    await as_root("ChangeGrants", add=grant("all", "orders.*"))
    await trio.sleep(SETTLED)
    assert {stream: sorted(values) for stream, values in everything.values.items()} == {
        "orders.eu.1": [b"2"] * 3,
        "orders.us": [b"1"] * 3 + [b"2"] * 3,
    }
    assert (eu.calls, everything.calls) == (1, 1)
    settings = {"groupId": "g", "consumerId": "all", "streams": ["orders.*"]}
    with refused(StatusCode.PERMISSION_DENIED):  # it may not read the streams of the member with that id
        async with open_call("s1", "Consume", metadata=logins["eu"], open=settings) as call:
            await call.receive()
