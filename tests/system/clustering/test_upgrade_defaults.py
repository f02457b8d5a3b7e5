"""A 0.9.0 cluster with its defaults follows the changelog's steps under load, and rolls back in between."""

import contextlib
import itertools
import threading
from datetime import timedelta

import pytest
import released
from harness import run_command
from rounds import soak
from secured import Files, all_rules
from servers import NO_FAILOVER, Servers, metadata, until

from liftbridge.client import LiftbridgeError, sync

MORE = soak(5, 100)  # messages that have to be acked and handled before each step
WEEK = timedelta(days=7)
READING = ("Subscribe", "FetchPartitionMetadata", "FetchCursor", "SetCursor")
UNKNOWN_TO_RELEASE = ("CheckAccess", "ListAccess", "ChangeAccess", "ExportAccess")
ADMINISTRATION = all_rules("admin", "orders", "jobs", "jobs.dead", "audit", "new")
POLICY = [
    *(rule for rule in ADMINISTRATION if not rule.endswith(UNKNOWN_TO_RELEASE)),
    *(f"p, {name}, *, FetchMetadata" for name in ("shop", "billing", "printer")),
    *(f"p, shop, {name}, Publish" for name in ("orders", "jobs")),
    *(f"p, billing, orders, {action}" for action in READING),
    *(f"p, printer, jobs, {action}" for action in READING),
]


class SecuredServers(Servers):
    def __init__(self, directory):
        self.files = Files(directory / "files")
        self.files.write_policy(*POLICY)
        config = self.files.config(clustering_tls_ca=str(self.files.directory / "ca.pem"))
        super().__init__(directory, 3, config | NO_FAILOVER | {"cursors.stream.partitions": 1})

    def wait_members(self, count):
        for api in (self.files.api(server, "admin") for server in self.all):
            until(lambda api=api: len(metadata(api).brokers) == count, alive=self.alive)

    def connect(self, name):
        return sync.connect(*(server.address for server in self.all), tls=self.files.context(name))

    def command(self, *words):
        pair = self.files.ca.issue_cert("admin@example.org", common_name="admin")
        self.files.put("admin.pem", pair.private_key_and_cert_chain_pem.bytes())
        (certificate := self.files.directory / "admin.pem").chmod(0o600)
        login = [f"--tls-ca={self.files.directory / 'ca.pem'}", f"--tls-cert={certificate}"]
        done = run_command(*words, "--server", self[0].address, *login)
        assert done.status == 0, done.err
        return done.out


class Shop:
    """Publishers of orders and jobs, a group member and a worker. The worker rejects the first job."""

    def __init__(self, servers):
        self.acked = {"orders": set(), "jobs": set()}
        self.handled = {"orders": set(), "jobs": set()}
        self._servers, self._is_closed, self._is_over = servers, threading.Event(), threading.Event()
        self._publishers = [threading.Thread(target=self._publish, args=(name,)) for name in self.acked]
        self._threads = [
            *self._publishers,
            *(threading.Thread(target=run) for run in (self._bill, self._print)),
        ]
        for thread in self._threads:
            thread.start()

    def _publish(self, stream):
        with self._servers.connect("shop") as client:
            for value in (b"%d" % number for number in itertools.count()):
                if self._is_closed.wait(soak(0.05, 0.005)):
                    return
                with contextlib.suppress(LiftbridgeError):  # the only replica stops with its server
                    client.publish(stream, value, timeout=1)
                    self.acked[stream].add(value)

    def _bill(self):
        with (
            self._servers.connect("billing") as client,
            client.consumer("invoices", streams=["orders"]) as member,
        ):
            while not self._is_over.is_set():
                self.handled["orders"].update(message.value for message in member.batch(timeout=0.2))

    def _print(self):
        with self._servers.connect("printer") as client, client.queue("jobs", group="printers") as jobs:
            for job in jobs:
                if job.value == b"last":
                    return
                job.reject("empty") if job.offset == 0 else job.done()
                self.handled["jobs"].add(job.value)

    def wait(self):
        wanted = {stream: len(acked) + MORE for stream, acked in self.acked.items()}
        until(lambda: all(len(self.acked[each] & self.handled[each]) >= wanted[each] for each in wanted))

    def finish(self):
        self._is_closed.set()
        for thread in self._publishers:
            thread.join()
        until(lambda: all(self.acked[each] <= self.handled[each] for each in self.acked))

    def close(self):
        self._is_closed.set()
        self._is_over.set()
        with self._servers.connect("shop") as client:
            client.publish("jobs", b"last")
        for thread in self._threads:
            thread.join()


@pytest.mark.long
@pytest.mark.soak
@pytest.mark.timeout(900)  # the released version may have to be built first
def test_nothing_is_lost_and_no_retention_becomes_shorter(tmp_path):
    old = released.environment()
    servers = SecuredServers(tmp_path)
    for server in servers.all:
        server.environment = old

    def restart_each(environment):
        for server in servers.all:
            assert server.stop() == 0
            server.environment = environment
            server.start()
            servers.command("cluster", "status", "--wait")
            shop.wait()

    def settings(name):
        found = admin.cluster.streams(["orders", "jobs", "jobs.dead", "audit"])
        return {stream: getattr(each.settings, name) for stream, each in found.items()}

    def stored(stream):
        with admin.subscribe(stream, start="earliest", stop="latest") as messages:
            return [message.value for message in messages]

    with servers, servers.connect("admin") as admin:
        for name in "orders", "jobs":
            admin.create_stream(name)
        admin.create_stream("audit", retention_max_age=4 * WEEK)
        with contextlib.closing(Shop(servers)) as shop:
            shop.wait()
            before = {"orders": WEEK, "jobs": WEEK, "jobs.dead": WEEK, "audit": 4 * WEEK}
            until(lambda: settings("retention_max_age") == before)
            files = servers.files
            rules = servers.command("policy-rules", f"--model={files.model}", f"--policy={files.policy}")
            files.write_policy(*POLICY, *rules.splitlines())

            restart_each({})
            after = before | {"jobs": timedelta(0), "jobs.dead": timedelta(0)}
            until(lambda: settings("retention_max_age") == after)
            admin.create_stream("new")
            servers.command("cluster", "upgrade", "hold")
            restart_each(old)
            assert settings("retention_max_age") == after
            new = admin.cluster.streams(["new"])["new"].settings
            assert (new.retention_max_age, new.min_isr, new.durability) == (timedelta(0), 2, "replicated")

            restart_each({})
            servers.command("cluster", "upgrade", "finish")
            assert "4 streams with one replica" in servers.command("cluster", "status")
            for name in "orders", "jobs", "audit":
                servers.command("cluster", "replicas", name, "3")
            assert "one replica" not in servers.command("cluster", "status", "--wait")
            shop.wait()
            shop.finish()
        assert settings("retention_max_age") == after
        assert set(settings("min_isr").values()) == {2}
        assert shop.acked["orders"] <= set(stored("orders"))
        assert shop.acked["jobs"] <= set(stored("jobs"))
        assert stored("jobs.dead") == stored("jobs")[:1]
