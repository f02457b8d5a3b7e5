"""NATS servers with the permissions printed by `liftbridge nats-permissions`."""

from __future__ import annotations

import json
from contextlib import closing

import pytest
from calls import TIMEOUT, NatsClient, ack_of, create, envelope, publish
from cli_support import cli
from harness import Server
from secured import Files
from servers import NO_FAILOVER, Servers, until, values

from liftbridge.proto import api_pb2

INTERNAL = ("cursors", "cursors.1", "activity", "servers", "servers.ask", "ack.x")
SUBJECTS = ("shop.orders", "shop.orders.0", "shop.orders.1")


def login(config: str, purpose: str) -> dict[str, str]:
    """User and password in the output of the command."""
    name = f"liftbridge_default_{purpose}_password: "
    (password,) = [line.removeprefix(name) for line in config.splitlines() if line.startswith(name)]
    return {"user": f"liftbridge-default-{purpose}", "password": json.loads(password)}


class User(NatsClient):
    """A NATS user, and the permission errors it got."""

    def __init__(self, url: str, login: dict[str, str]) -> None:
        self.refused: list[str] = []

        async def note(error: Exception) -> None:
            self.refused.append(str(error).lower())

        super().__init__(url, error_cb=note, allow_reconnect=False, **login)

    def may_publish(self, subject: str) -> bool:
        self.publish(subject, b"forged")
        return not self._refuses(f'publish to "{subject}"')

    def may_subscribe(self, subject: str) -> bool:
        self.subscribe(subject)
        return not self._refuses(f'subscription to "{subject}"')

    def _refuses(self, what: str) -> bool:
        """Whether something was refused. Refusals come in order, so one that must follow is waited for."""
        last = f"liftbridge-default.denied-{len(self.refused)}"
        self.subscribe(last)
        until(lambda: any(last in each for each in self.refused))
        return any(what in each for each in self.refused)


@pytest.fixture(scope="module")
def config():
    """The output of the command without a server."""
    wanted = [word for subject in SUBJECTS for word in ("--subject", subject)]
    return cli(None, "nats-permissions", "--offline", *wanted).out


@pytest.fixture(scope="module")
def cluster(config, tmp_path_factory):
    """Three servers on a NATS server with exactly that configuration."""
    user = login(config, "server")
    directory = tmp_path_factory.mktemp("cluster")
    (directory / "password").write_text(user["password"] + "\n")
    settings = {
        "nats.user": user["user"],
        "nats.password.file": str(directory / "password"),
        "cursors.stream.partitions": 2,
        "activity.stream.enabled": True,
        "groups.consumer.timeout": "1h",  # an expiry would be an event in a later test
    }
    servers = Servers(directory, 3, settings | NO_FAILOVER)
    servers.nats.directory.mkdir()
    (servers.nats.directory / "liftbridge-nats.conf").write_text(config)
    servers.nats.config = "include ./liftbridge-nats.conf"
    with servers:
        create(servers.any_api(), "orders", subject=SUBJECTS[0], partitions=2, replicationFactor=3)
        yield servers


def test_cluster_works_with_generated_nats_permissions(cluster):
    api = cluster.any_api()
    for number in range(3):
        assert publish(api, "orders", b"%d" % number, partition=1, ackPolicy=api_pb2.ALL).offset == number
    for server in cluster.all:
        found = values(server.api(), "orders", 3, partition=1, readISRReplica=True)
        assert found == [b"0", b"1", b"2"]
    place = {"stream": "orders", "partition": 1, "cursorId": "c"}
    api.SetCursor(api_pb2.SetCursorRequest(offset=2, **place), timeout=TIMEOUT)
    assert api.FetchCursor(api_pb2.FetchCursorRequest(**place), timeout=TIMEOUT).offset == 2
    joined = api_pb2.JoinConsumerGroupRequest(groupId="g", consumerId="m", streams=["orders"])
    assert api.JoinConsumerGroup(joined, timeout=TIMEOUT).coordinator
    until(lambda: "join-consumer-group" in cli(cluster[0], "events", "--until-end").out)
    for server in cluster.all:
        assert "Permissions Violation" not in server.log


def test_command_lists_subjects_of_a_running_server(cluster, config):
    """The output is the same except for passwords."""
    again = cli(cluster[0], "nats-permissions").out
    assert again != config
    assert again.partition("accounts: ")[2] == config.partition("accounts: ")[2]
    server, publisher, _ = cli(cluster[0], "nats-permissions", "--json").documents
    assert server["subscribe"]["allow"] == ["liftbridge-default.>", *SUBJECTS]
    assert publisher["publish"] == {"allow": list(SUBJECTS), "deny": ["liftbridge-default.>"]}


def test_a_publisher_gets_acks_and_is_denied_internal_subjects(cluster, config):
    before = cli(cluster[0], "events", "--until-end").out
    with closing(User(cluster.nats_url(), login(config, "publisher"))) as user:
        acks = user.subscribe("_INBOX.publisher")
        message = api_pb2.Message(value=b"x", ackInbox="_INBOX.publisher", ackPolicy=api_pb2.ALL)
        user.publish(SUBJECTS[0], envelope(message))
        assert ack_of(acks.get(timeout=TIMEOUT).data).offset == 0
        for subject in (*(f"liftbridge-default.{each}" for each in INTERNAL), "elsewhere"):
            assert not user.may_publish(subject)
            assert not user.may_subscribe(subject)
    assert cli(cluster[0], "events", "--until-end").out == before


def test_reader_can_only_subscribe(cluster, config):
    with closing(User(cluster.nats_url(), login(config, "reader"))) as user:
        messages = user.subscribe(SUBJECTS[2])
        publish(cluster.any_api(), "orders", b"for all", partition=1)
        assert b"for all" in messages.get(timeout=TIMEOUT).data
        for subject in (*SUBJECTS, "liftbridge-default.cursors", "_inbox.x"):
            assert not user.may_publish(subject)
        assert not user.may_subscribe("liftbridge-default.cursors")


def test_publish_command_uses_publisher_credentials(cluster, config, tmp_path):
    file, user = tmp_path / "publisher", login(config, "publisher")
    file.write_text(f"{user['user']}:{user['password']}\n")
    with closing(User(cluster.nats_url(), login(config, "reader"))) as reader:
        messages = reader.subscribe(SUBJECTS[0])
        to_nats = ("--nats", cluster.nats_url(), "--nats-creds", str(file))
        cli(None, "publish", SUBJECTS[0], "signed in", *to_nats)
        assert messages.get(timeout=TIMEOUT).data == b"signed in"


def test_the_namespace_comes_from_the_configuration(tmp_path):
    file = tmp_path / "liftbridge.yaml"
    file.write_text("clustering: {namespace: shop}\nstreams.encryption: true\n")
    offline = ("nats-permissions", "--offline", "--json")
    assert {each["account"] for each in cli(None, *offline, "--config", str(file)).documents} == {"shop"}
    variable = {"LIFTBRIDGE_CLUSTERING_NAMESPACE": "market"}
    (_, publisher, reader) = cli(None, *offline, "--config", str(file), **variable).documents
    assert publisher["account"] == "market"
    assert publisher["publish"] == reader["subscribe"] == {"allow": [], "deny": [">"]}, "there is no stream"
    assert "No such file" in cli(None, *offline, "--config", "none.yaml", status=2).err


def test_a_server_that_authorizes_clients_warns_when_nats_is_open(tmp_path):
    files = Files(tmp_path / "files")
    files.write_policy("p, joe, *, FetchMetadata")
    with Server(tmp_path / "server", files.config()) as server:
        server.wait_log("clients are authorized here, but anybody may publish on NATS")
