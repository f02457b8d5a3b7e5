"""Takes all four roles of each library through the same fault at the same time."""

from contextlib import ExitStack, contextmanager

import pytest
from calls import create, fresh, nullable
from chaos.proxy import Proxies
from sdk_drivers import NO_KEY, Drivers, add, stored, violations
from servers import metadata, until

from liftbridge.proto import api_pb2

PARTITIONS = 3
CLIENT = "client"
STOP_OFFSET = 450  # a partition has fewer messages before a fault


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

    spread = False

    def __init__(self, language, directory, api, replicas=1, **common):
        super().__init__(language, directory, **common)
        self._api, self._replicas = api, replicas
        self.stream = self.common["stream"] = self.create(fresh(language), PARTITIONS)

    def create(self, name, partitions, **settings):
        settings["minIsr"] = api_pb2.NullableInt32(value=min(self._replicas, 2))
        return create(self._api, name, partitions=partitions, replicationFactor=self._replicas, **settings)

    def begin(self, partition=0, member_delay_ms=0):
        self.partition = partition
        self.producer = self.start("produce", spread=int(self.spread))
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

    def prepare(self):
        """Do what has to happen after the first messages and before the fault."""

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
        assert violations(self.producer, log, PARTITIONS, self.spread) == {}
        assert self.subscription.got() == [each for each in log if each.partition == self.partition]
        # A member may go back to its last commit, but never skips ahead.
        handled = list(dict.fromkeys(self.member.got())) if member_may_repeat else self.member.got()
        assert sorted(handled, key=lambda each: each.partition) == log
        assert set(self.worker.did()) == {(each.partition, each.offset, each.value) for each in log}


class FullPipeline(Pipeline):
    """A pipeline that also uses the capabilities that a fault could break.

    Its producer spreads messages without a key, and its member has paused a partition during the fault. A
    second subscription has a stop. Conditional appends fill a keyed stream, and a member with a pattern reads
    that and a later stream, several partitions at once, and commits each record.
    """

    spread = True

    def begin(self, partition=0, member_delay_ms=0):
        self.paused, self.appends = None, 0
        self.events = self.create(f"{self.stream}-all.events", 2, keyed=nullable(True))
        self.keyed = self.start("keyed", stream=self.events)
        self.bounded = self.start("subscribe", partition=partition, stop=STOP_OFFSET)
        careful = {"concurrency": 2, "commit_each": 1, "streams": 1}
        self.matching = self.start("consume", stream=f"{self.stream}-all.*", group=self.events, **careful)
        super().begin(partition, member_delay_ms)

    def prepare(self):
        self.member.ask(f"pause {self.partition}", "paused")
        self.paused = self.handled_in_partition()
        # `committed` names no stream, so the record gets a partition that the first stream lacks.
        self.later = self.create(f"{self.stream}-all.later", 3)
        add(self._api, self.later, "later", partition=2)

    def handled_in_partition(self):
        return [each for each in self.member.got() if each.partition == self.partition]

    def send(self, count=100):
        self.producer.send(count // 2)
        self.producer.send(count // 2, key_prefix=NO_KEY)
        # An append that is resent as a new one conflicts with itself.
        numbers = range(self.appends, self.appends + count // 25)
        self.keyed.tell(*(f"append k{number} none e{number}" for number in numbers))
        self.appends = numbers.stop

    def waits(self):
        def all_appended():
            assert not self.keyed.said("conflict") + self.keyed.said("failed"), self.keyed.describe()
            return len(self.keyed.said("appended")) == self.appends

        def all_matched():
            return {line[-1] for line in self.matching.said("from")} >= {f"e{n}" for n in range(self.appends)}

        def all_but_the_paused_handled():
            acked = self.producer.said("acked")
            others = {value for value, partition, _ in acked if int(partition) != self.partition}
            return {each.value for each in self.member.got()} >= others

        waits = super().waits() | {self.keyed: all_appended, self.matching: all_matched}
        return waits if self.paused is None else waits | {self.member: all_but_the_paused_handled}

    def finish(self, api, member_may_repeat=True):
        self.catch_up()
        while len(self.subscription.got()) <= STOP_OFFSET:
            self.send()
            self.catch_up()
        assert self.handled_in_partition() == self.paused
        self.member.ask(f"resume {self.partition}", "resumed")
        self.paused = None
        self.matching.wait(lambda: any(line[0] == self.later for line in self.matching.said("from")))
        super().finish(api, member_may_repeat)
        assert self.bounded.wait_exit() == (0, "closed"), self.bounded.describe()
        assert self.bounded.got() == self.subscription.got()[: STOP_OFFSET + 1]
        self.check_matching(api)

    def check_matching(self, api):
        events = stored(api, self.events, 2)
        assert sorted(each.value for each in events) == sorted(f"e{n}" for n in range(self.appends))
        offsets = {each.value: [str(each.offset)] for each in events}
        assert self.keyed.said("appended") == [offsets[f"e{n}"] for n in range(self.appends)]
        expected = [(self.events, str(each.partition), str(each.offset), each.value) for each in events]
        handled = sorted(dict.fromkeys(map(tuple, self.matching.said("from"))), key=lambda each: each[:2])
        assert handled == [*expected, (self.later, "2", "0", "later")]
        committed = {}
        for verb, *words in self.matching.lines:
            if verb == "committed":
                committed[words[0]] = int(words[1])
            elif verb == "from":
                assert int(words[2]) > committed.get(words[1], -1), f"{words} came after its commit"
