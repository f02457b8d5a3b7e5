"""Released servers and current ones answer each other's requests, over TLS and with tokens.

Every command is sent to a server of one version while a server of the other version leads the partitions.
"""

import os
from datetime import datetime, timezone
from types import SimpleNamespace

import pytest
import released
from secured import Files, all_rules
from servers import NO_FAILOVER, Servers, until

from liftbridge.client import AckPolicy, Reason, RpcError, sync

pytestmark = pytest.mark.timeout(900)  # the released version may have to be built first

NAMES = ("old-leads", "new-leads")


class SecuredServers(Servers):
    def wait_members(self, count):
        with self.client(self[0]) as client:
            until(lambda: len(client.metadata().brokers) == count, alive=self.alive)

    def client(self, server):
        return sync.connect(server.address, tls=self.access.context, token=self.access.token)


@pytest.fixture(scope="module")
def servers(tmp_path_factory):
    """The first server runs the release and is the controller."""
    directory = tmp_path_factory.mktemp("mixed")
    files = Files(directory / "files")
    resources = ("q", "__cursors", *NAMES, *(f"{name}.{end}" for name in NAMES for end in ("dead", "large")))
    token = files.add_token("admin")
    files.write_policy(*all_rules("admin", *resources))
    config = files.config(
        tls_client_authz_tokens=str(files.tokens),
        clustering_tls_ca=str(directory / "files" / "ca.pem"),
        cursors_stream_partitions=1,
    )
    made = SecuredServers(directory, 3, config | NO_FAILOVER)
    made.access = SimpleNamespace(context=files.context("somebody"), token=token)
    made[0].environment = released.environment()
    with made:
        yield made


@pytest.mark.parametrize("name", NAMES)
def test_commands_reach_a_leader_of_the_other_version(servers, name):
    leader, entry = (servers[0], servers[1]) if name == "old-leads" else (servers[1], servers[0])
    with servers.client(entry) as client:
        cluster = client.cluster
        client.create_stream(name, replication_factor=3)
        for stream in name, "__cursors":
            until(lambda stream=stream: leader.server_id in client.stream(stream).partitions[0].isr)
            cluster.elect(stream, leader=leader.server_id)
            assert client.stream(stream).partitions[0].leader == leader.server_id
        for number in range(6):
            client.publish(name, b"%d" % number, ack_policy=AckPolicy.ALL)

        assert cluster.contents([name])[name, 0].next_offset == 6
        assert [each.state for each in cluster.explain(name, 5).replicas] == ["stored"] * 3
        assert [each.removed for each in cluster.purge_stream(name, before_offset=1)] == [1]
        assert sorted(cluster.delete_message(name, 3).erased_on) == ["s0", "s1", "s2"]
        # On a busy machine, one server's sync or heartbeat can really take much longer than the others'.
        causes = {problem.cause for broker in cluster.status().brokers for problem in broker.problems}
        assert causes <= {"disk_slow", "network_slow"}
        assert not cluster.readers(name).publishers_incomplete
        assert None not in (cluster.contents([name])[name, 0].messages, cluster.status().broker("s0").disk)

        with client.subscribe(name):
            assert [each.broker for each in cluster.readers(name).subscriptions] == [leader.server_id]
        with client.consumer(name, streams=[name], start="earliest") as messages:
            assert next(messages).offset == 1
        cluster.reset_group(name, datetime(2020, 1, 1, tzinfo=timezone.utc), stream=name)
        assert [each.lag for each in cluster.groups([name]).groups[name].positions] == [4]

        with client.queue(name, group="q") as jobs:
            next(jobs).done()
            jobs.stop()
        assert [each.error for each in cluster.queues(name)[0].partitions] == [""]
        assert cluster.purge_queue(name, "q") == 3


@pytest.mark.parametrize("entry", [0, 1])
def test_refusal_of_the_released_controller_has_its_reason(servers, entry):
    with servers.client(servers[entry]) as client:
        assert client.cluster.status().controller == "s0"
        with pytest.raises(RpcError) as refused:
            client.cluster.drain("nobody")
        assert refused.value.reason == Reason.SERVER_NOT_FOUND


@pytest.mark.parametrize("name", NAMES)
def test_many_windows_of_large_messages_reach_a_follower_of_the_other_version(servers, name):
    leader = servers[0] if name == "old-leads" else servers[1]
    name = f"{name}.large"
    with servers.client(leader) as client:
        client.create_stream(name, replication_factor=3)
        until(lambda: len(client.stream(name).partitions[0].isr) == 3)
        client.cluster.elect(name, leader=leader.server_id)
        for _ in range(24):
            ack = client.publish(name, os.urandom(900_000), ack_policy=AckPolicy.ALL)
        assert [each.state for each in client.cluster.explain(name, ack.offset).replicas] == ["stored"] * 3
