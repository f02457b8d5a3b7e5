"""Takes all four roles of each library through the same fault at the same time."""

from contextlib import ExitStack, contextmanager

import pytest
from calls import create, fresh
from chaos.proxy import Proxies
from sdk_drivers import Drivers, stored, violations
from servers import metadata, until

from liftbridge.proto import api_pb2

PARTITIONS = 3
CLIENT = "client"


def wait_in_sync(servers):
    """Wait until all three servers report all replicas of all streams as in sync."""

    def in_sync(api):
        streams = metadata(api).streamMetadata
        return all(len(partition.isr) == 3 for stream in streams for partition in stream.partitions.values())

    servers.wait_members(3)
    for server in servers.all:
        with servers.client(server) as api:
            until(lambda api=api: in_sync(api))


def partition_led_by(servers, stream, server):
    """Return a partition that a server leads, or 0 if there is none."""
    return next((each for each in range(PARTITIONS) if servers.leader_of(stream, each) is server), 0)


class Together(ExitStack):
    """One participant for each language. A participant that fails drops out, and the others continue."""

    def __init__(self, languages, make):
        super().__init__()
        self._participants, self._errors = {}, {}
        for language in languages:
            with self._acting(language):
                self._participants[language] = self.enter_context(make(language))

    def each(self, step, *arguments):
        for language, participant in list(self._participants.items()):
            with self._acting(language):
                step(participant, *arguments)

    @contextmanager
    def _acting(self, language):
        try:
            yield
        except (Exception, pytest.skip.Exception) as error:
            self._errors[language] = error
            if language in self._participants:
                self._participants.pop(language).close()

    def report(self, language):
        """Raise the error with which a language has dropped out."""
        if language in self._errors:
            raise self._errors[language]
        assert language in self._participants


class Relays(Proxies):
    """A TCP relay for each server, so that a test can choose a library's server and break the link."""

    def __init__(self, servers):
        super().__init__(dict)
        self._servers = servers
        self.routes = {server: server for server in servers}  # a relay without a route resets connections
        self.addresses = []

    def __enter__(self):
        super().__enter__()
        for server in self._servers:
            port = self.listen(server.server_id, lambda server=server: self._route(server), CLIENT)
            self.addresses.append(f"127.0.0.1:{port}")
        return self

    def _route(self, server):
        target = self.routes.get(server)
        return target and ("127.0.0.1", target.grpc_port)

    def open_all(self):
        self.routes = {server: server for server in self._servers}


class Pipeline(Drivers):
    """A new stream with a producer, a subscription to one partition, a member and a worker."""

    def __init__(self, language, directory, api, replicas=1, **common):
        super().__init__(language, directory, **common)
        self.stream = self.common["stream"] = create(
            api,
            fresh(language),
            partitions=PARTITIONS,
            replicationFactor=replicas,
            minIsr=api_pb2.NullableInt32(value=min(replicas, 2)),
        )

    def begin(self, partition=0, member_delay_ms=0):
        self.partition = partition
        self.producer = self.start("produce")
        self.subscription = self.start("subscribe", partition=partition)
        self.member = self.start("consume", group=f"{self.stream}-members", delay_ms=member_delay_ms)
        self.worker = self.start("work", group="workers", concurrency=4)
        self.send()

    def send(self, count=100):
        self.producer.send(count)

    def waits(self):
        """Return each driver, with the condition that it has dealt with all that was sent."""
        producer, subscription, member, worker = self.producer, self.subscription, self.member, self.worker

        def in_partition():
            return {
                value for value, partition, _ in producer.said("acked") if int(partition) == self.partition
            }

        def all_answered():
            assert not producer.failed()
            return producer.answered() >= len(producer.sent)

        return {
            producer: all_answered,
            subscription: lambda: {each.value for each in subscription.got()} >= in_partition(),
            member: lambda: {each.value for each in member.got()} >= set(producer.sent),
            worker: lambda: {value for _, _, value in worker.did()} >= set(producer.sent),
        }

    def catch_up(self):
        for driver, condition in self.waits().items():
            driver.wait(condition)

    def finish(self, api, member_may_repeat=True):
        """Stop the drivers, and compare all that they have reported with the log."""
        self.catch_up()
        for driver in self.waits():
            driver.end_input()
        for driver in self.waits():
            driver.close()
        log = stored(api, self.stream, PARTITIONS)
        assert violations(self.producer, log, PARTITIONS) == {}
        assert self.subscription.got() == [each for each in log if each.partition == self.partition]
        # A member may go back to its last commit, but never skips ahead.
        handled = list(dict.fromkeys(self.member.got())) if member_may_repeat else self.member.got()
        assert sorted(handled, key=lambda each: each.partition) == log
        assert set(self.worker.did()) == {(each.partition, each.offset, each.value) for each in log}
