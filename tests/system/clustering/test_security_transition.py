"""A cluster under load gets TLS, client certificates and a secret, as the manual prints it."""

from __future__ import annotations

import itertools
import re
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest
import released
import trustme
import yaml
from harness import run_command
from pages import blocks
from secured import Files
from servers import NO_FAILOVER, Servers, until

from liftbridge.client import sync

MANUAL = Path(__file__).parents[3] / "docs" / "operations" / "security.md"
STREAM = "orders"


class Cluster(Servers):
    """Three servers, and the files that the manual expects in /etc/liftbridge."""

    def __init__(self, directory, settings=None):
        self.files = files = Files(directory / "etc")
        files.put("cluster-secret", "the first secret of the cluster\n")
        files.put("cluster-secret-2", "the second secret of the cluster\n")
        pair = files.ca.issue_cert("admin.example", common_name="admin")
        files.put("admin.key", pair.private_key_pem.bytes())
        files.put("admin.pem", pair.cert_chain_pems[0].bytes())
        self.tls = {
            name: str(files.directory / file)
            for name, file in (("ca", "ca.pem"), ("cert", "admin.pem"), ("key", "admin.key"))
        }
        super().__init__(directory, 3, NO_FAILOVER | {"cursors.stream.partitions": 1} | (settings or {}))

    def printed(self):
        """Return the settings of each transition in the manual, with dotted keys."""
        texts = [each.text for each in blocks(MANUAL) if each.kind == "yaml" and "transition:" in each.text]
        nested = [
            yaml.safe_load(text.replace("/etc/liftbridge", str(self.files.directory))) for text in texts
        ]
        return [
            {f"{section}.{key}": value for section, keys in each.items() for key, value in keys.items()}
            for each in nested
        ]

    def status(self, *flags, tls):
        secured = [f"--tls-{name}={path}" for name, path in self.tls.items()] if tls else []
        addresses = ",".join(server.address for server in self.running())
        return run_command("cluster", "status", "--server", addresses, *secured, *flags)

    def roll(self, settings, *, tls, after_each=lambda: None):
        """Restart one server at a time with more settings, and without its previous transition keys."""
        for server in self.all:
            assert server.stop() == 0
            kept = {key: value for key, value in server.config.items() if not key.startswith("transition.")}
            server.config = kept | settings
            server.environment = {}
            server.start()
            done = self.status("--wait", tls=tls)
            assert done.status == 0, done
            after_each()
        return done.out


class Application:
    """A producer and a member of a group. Several of these share what they have sent and received."""

    def __init__(self, cluster):
        self._cluster = cluster
        self._values = (b"%d" % number for number in itertools.count())
        self.acked, self.received = [], []
        self._tasks = []

    def connect(self, *, tls):
        addresses = [server.address for server in self._cluster.all]
        files = self._cluster.tls
        context = sync.tls_context(ca=files["ca"], certificate=files["cert"], key=files["key"])
        return sync.connect(*addresses, tls=context if tls else None)

    @contextmanager
    def running(self, *, tls):
        enough, over = threading.Event(), threading.Event()
        with self.connect(tls=tls) as client, ThreadPoolExecutor() as threads:
            self._tasks = [
                threads.submit(self._produce, client, enough),
                threads.submit(self._consume, client, over),
            ]
            try:
                yield client
                enough.set()
                self._tasks[0].result()
                until(lambda: set(self.acked) <= set(self.received), alive=self._consumes)
            finally:
                enough.set()
                over.set()
            self._tasks[1].result()

    def _consumes(self):
        return not self._tasks[1].done()

    def _produce(self, client, enough):
        while not enough.wait(0.02):
            value = next(self._values)
            client.publish(STREAM, value, key=value, ack_policy=sync.AckPolicy.ALL)
            self.acked.append(value)

    def _consume(self, client, over):
        with client.consumer("billing", streams=[STREAM], start="earliest") as member:
            while not over.is_set():
                self.received += [message.value for message in member.batch(timeout=0.2)]

    def progresses(self):
        """Wait until more messages are acked and received."""
        wanted = len(self.acked) + 5

        def has_progressed():
            for task in self._tasks:
                assert not task.done(), task.exception()
            return len(self.acked) >= wanted and set(self.acked[:wanted]) <= set(self.received)

        until(has_progressed)


@pytest.mark.timeout(300)  # thirteen restarts
def test_security_is_turned_on_and_the_secret_is_changed_under_load(tmp_path):
    with Cluster(tmp_path) as cluster:
        turn_on, change_secret = cluster.printed()
        application = Application(cluster)
        roll = lambda settings, tls: cluster.roll(settings, tls=tls, after_each=application.progresses)  # noqa: E731
        with application.connect(tls=False) as client:
            client.create_stream(STREAM, partitions=3, replication_factor=3, min_isr=2)

        with application.running(tls=False):
            roll(turn_on, False)
            said = cluster.status(tls=True).out
            (printed,) = (each.text for each in blocks(MANUAL) if "is needed by" in each.text)
            lines = re.findall(r".*still accepted.*", printed.replace("s1, s2 and s3", "s0, s1 and s2"))
            assert len(lines) == 2 and all(line in said for line in lines), said
            assert "transition.accept.plaintext is needed by" in said
            assert "secret is needed by" not in said
            assert any("127.0.0.1 connects without TLS" in server.log for server in cluster.all)

        with application.running(tls=True) as client:
            until(
                lambda: "still accepted" in (out := cluster.status(tls=True).out) and "needed by" not in out
            )
            assert "transition" not in roll({}, True)
            assert "remove transition.old.secret" in roll(change_secret, True)
            assert "transition" not in roll({}, True)

        with (
            application.connect(tls=True) as client,
            client.subscribe(STREAM, all_partitions=True, start="earliest", stop="latest") as stored,
        ):
            assert sorted(message.value for message in stored) == sorted(application.acked)

        assert "TLS" in cluster.status(tls=False).err
        anonymous = run_command(
            "stream", "list", "--server", cluster[0].address, "--tls-ca", cluster.tls["ca"]
        )
        assert "certificate" in anonymous.err

        old = cluster[2]
        assert old.stop() == 0
        old.config["clustering.secret.file"] = turn_on["clustering.secret.file"]
        old.spawn()
        waiting = r"waiting for the cluster: there is no link to s0: s\d has another clustering\.secret"
        until(lambda: re.search(waiting, old.log), describe=lambda: old.log)
        until(lambda: "s0 has another clustering.secret than s2" in cluster.status(tls=True).out)
        assert "s2 is down" in cluster.status(tls=True).out


def test_a_server_that_skips_the_transition_is_named_on_both_sides(tmp_path):
    with Cluster(tmp_path) as cluster:
        turn_on, _ = cluster.printed()
        hasty = cluster[2]
        assert hasty.stop() == 0
        hasty.config |= {key: value for key, value in turn_on.items() if key.startswith("tls.")}
        hasty.spawn()
        hasty.wait_log("the server there does not use TLS, and this one requires it")
        cluster[0].wait_log("the server there requires TLS, and this one does not use it")
        cluster[0].wait_log("the client uses TLS, but this server has no tls.cert")
        status = lambda: run_command("cluster", "status", "--server", cluster[0].address).out  # noqa: E731
        until(lambda: "there is no link to s2" in status())
        assert "set transition.accept.plaintext" in status()

        hasty.stop()
        hasty.config["transition.accept.plaintext"] = True
        hasty.start()
        assert cluster.status("--wait", tls=False).status == 0


def test_a_first_server_whose_tls_would_not_work_does_not_start(tmp_path):
    with Cluster(tmp_path) as cluster:
        turn_on, _ = cluster.printed()
        first, files = cluster[2], cluster.files
        plain = dict(first.config)
        assert first.stop() == 0
        other_ca = trustme.CA()
        files.put("other.pem", other_ca.cert_pem.bytes())
        foreign = other_ca.issue_cert("127.0.0.1")
        unauthenticated = dict.fromkeys(("clustering.secret.file", "transition.accept.no.secret"))
        for pair, changes, advice in (
            (
                foreign,
                unauthenticated | {"tls.client.auth.enabled": False},
                "a secret or client certificates",
            ),
            (files.ca.issue_cert("other.example"), {}, "tls.cert must name 127.0.0.1"),
            (foreign, {}, "be signed by a CA in clustering.tls.ca"),
            (foreign, {"clustering.tls.ca": str(files.directory / "other.pem")}, "valid for client use"),
        ):
            files.put("server.key", pair.private_key_pem.bytes())
            files.put("server.pem", pair.cert_chain_pems[0].bytes())
            first.config = plain | turn_on | changes
            first.lines.clear()
            first.spawn()
            assert first.wait_end() != 0
            assert advice in first.log


def test_a_reload_keeps_the_certificate_that_the_other_servers_accept(tmp_path):
    cluster = Cluster(tmp_path)
    turn_on, _ = cluster.printed()
    for server in cluster.all:
        server.config |= turn_on
    with cluster:
        pair = cluster.files.ca.issue_cert("other.example")
        cluster.files.put("server.key", pair.private_key_pem.bytes())
        cluster.files.put("server.pem", pair.cert_chain_pems[0].bytes())
        cluster[1].process.send_signal(signal.SIGHUP)
        cluster[1].wait_log("stays as it was: the other servers could not use TLS with this one")
        until(lambda: "tls.cert must name 127.0.0.1" in cluster.status(tls=True).out)
        cluster.files.issue_server()
        cluster[1].process.send_signal(signal.SIGHUP)
        cluster[1].wait_log("new connections get the certificate")
        assert cluster.status(tls=False).out, "the transition has outlasted the reload"


def test_client_certificates_are_optional_during_their_transition(tmp_path):
    files = Files(tmp_path / "etc")
    config = files.config(authz=False, transition_accept_no_certificate=True)
    with Servers(tmp_path, 0, config) as servers:
        server = servers.join()
        status = ("cluster", "status", "--server", server.address)
        said = run_command(*status, "--tls-ca", str(files.directory / "ca.pem")).out
        assert "transition.accept.no.certificate is needed by 1 open connection from 127.0.0.1" in said
        assert "TLS" in run_command(*status).err


def test_the_first_restart_of_a_transition_may_be_an_upgrade(tmp_path):
    cluster = Cluster(tmp_path)
    turn_on, change_secret = cluster.printed()
    for server in cluster.all:
        server.environment = released.environment()
        server.config["clustering.secret.file"] = turn_on["clustering.secret.file"]
    del turn_on["transition.accept.no.secret"]
    with cluster:
        application = Application(cluster)
        with application.connect(tls=False) as client:
            client.create_stream(STREAM, partitions=3, replication_factor=3, min_isr=2)
        with application.running(tls=False):
            cluster.roll(turn_on | change_secret, tls=False, after_each=application.progresses)
        assert not [server.log for server in cluster.all if "another clustering.secret" in server.log]
