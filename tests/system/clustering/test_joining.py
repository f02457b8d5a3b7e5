"""Servers that join a cluster, and configuration errors on the way."""

from __future__ import annotations

import os
import signal

import pytest
from calls import create
from harness import Nats, Server, freeze
from operating import Operator
from servers import NO_FAILOVER, Servers, constants, until

SECRET, TYPO = "the secret of the cluster", "the sceret of the cluster"


@pytest.fixture
def nats(tmp_path):
    with Nats(tmp_path / "nats") as running:
        yield running


def server(tmp_path, nats, name: str, secret: str | None = None, **config) -> Server:
    """A server that would start a cluster."""
    config = {"clustering.server.id": name, "nats.servers": [nats.url], **config}
    if secret is not None:
        config["clustering.secret"] = secret
    return Server(tmp_path / name, config, embedded=False)


def waits_for_responses(seconds: float) -> str:
    """Return code for `Server.prepare` that sets how long a restarted server waits for its own cluster."""
    return constants("broker.cluster.cluster", OWN_CLUSTER_RESPONSE_TIMEOUT=seconds)


def test_wrong_secret_does_not_create_a_second_cluster(tmp_path, nats):
    wrong = server(tmp_path, nats, "two", TYPO)
    wrong.prepare = constants("broker.cluster.bootstrap", SEARCH_TIMEOUT=0.3)
    with server(tmp_path, nats, "one", SECRET) as one:
        wrong.spawn()
        assert wrong.wait_end(90) == 1
        wrong.wait_log(f"server one at {one.address} runs cluster")
        wrong.wait_log("with another clustering.secret than this server")
        one.wait_log("not accepted as a server of this cluster: server two at")
        assert one.log.count("has another clustering.secret") == 1
        assert "can join this cluster" not in one.log
        assert not (wrong.data_dir / "metadata").exists()
        wrong.config["clustering.secret"] = SECRET
        with wrong:
            assert len(Operator(wrong).Status().brokers) == 2


@pytest.mark.parametrize("secret", [None, SECRET, TYPO])
def test_data_directory_of_another_cluster_is_refused(tmp_path, nats, secret):
    """The other cluster has only this server, so it would work without others."""
    wrong = server(tmp_path, nats, "two", secret, **{"clustering.namespace": "elsewhere"})
    with wrong:
        pass
    with server(tmp_path, nats, "one", secret and SECRET) as one:
        del wrong.config["clustering.namespace"]
        wrong.prepare = waits_for_responses(3)  # it would start if the other server responded later
        wrong.spawn()
        assert wrong.wait_end(90) == 1
        wrong.wait_log(f"and server one at {one.address} belongs to cluster")
        wrong.wait_log(f"data directory {wrong.data_dir} belongs to cluster")
        one.wait_log("server two at")
        create(one.api(), "orders")


def test_member_rejoins_beside_a_foreign_cluster(tmp_path, nats):
    """Another cluster uses the same namespace, and responds before the server's own."""
    stray = server(tmp_path, nats, "stray", **{"clustering.namespace": "elsewhere"})
    with stray:
        pass
    del stray.config["clustering.namespace"]
    one, two = server(tmp_path, nats, "one"), server(tmp_path, nats, "two")
    with one, two:
        two.stop()
        freeze(one.pid)  # the foreign server starts only if no other cluster responds
        stray.prepare, two.prepare = waits_for_responses(0.1), waits_for_responses(30)
        with stray:
            two.spawn()
            two.wait_log(f"server stray at {stray.address} belongs to cluster")
            os.kill(one.pid, signal.SIGCONT)
            two.wait_up()
            assert [broker.id for broker in Operator(two).Status().brokers] == ["one", "two"]
            assert [broker.id for broker in Operator(stray).Status().brokers] == ["stray"]


def test_unknown_server_gets_no_vote_in_a_single_server_cluster(tmp_path, nats):
    """Without a secret, anybody on NATS can join. Without a vote, a guest cannot block the cluster."""
    one = server(tmp_path, nats, "one")
    with one, server(tmp_path, nats, "stray") as stray:
        assert "any server that reaches NATS and this port can join this cluster" in one.log
        create(one.api(), "before")
        until(lambda: len(Operator(one).Status().brokers) == 2)
        stray.kill()
        create(one.api(), "after")
        one.stop()
        one.start()
        create(one.api(), "again")


def test_three_servers_survive_the_loss_of_any_one(tmp_path):
    """The second server gets its vote together with the third."""
    with Servers(tmp_path, 3, NO_FAILOVER) as three:
        three.crash(three[0])
        until(lambda: create(three.any_api()))
