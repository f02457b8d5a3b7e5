"""`nats-plain` is turned on only after all leaders have confirmed their private subscriptions."""

from __future__ import annotations

import uuid
from types import SimpleNamespace

import pytest
import trio

from liftbridge.broker.config import ServerConfig
from liftbridge.broker.requests import RequestRouter, UnreachableError
from liftbridge.broker.stream_admin.editing import StreamEditor
from liftbridge.core.metadata.model import DEFAULT_GUARANTEES, StreamSettings
from liftbridge.proto import cluster_pb2
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.reasons import Reason

TURN_ON = cluster_pb2.EditStreamRequest(stream="orders", settings={"nats_plain": True})


class EditProposedError(Exception):
    """Ends a request at the point where it proposes the edit itself."""


class FakeCluster:
    """Stands in for all services. Its stream is from an earlier version, and has no value for the setting."""

    def __init__(self, config):
        self.stream = SimpleNamespace(
            name="orders",
            stream_id=uuid.uuid4(),
            settings=StreamSettings(),
            guarantees=DEFAULT_GUARANTEES,
            fewest_replicas=1,
            partitions=[SimpleNamespace(id=n, leader=f"s{n + 1}", paused=False) for n in range(2)],
        )
        self.faults = {}
        self.config = config
        self.controller = self.cluster = self
        self.replicas = self.pausing = self.readiness = self.cleaner = self.streams = None
        self.namespace = "liftbridge"
        self.catalog = SimpleNamespace(stored_defaults=StreamSettings())
        self.state = SimpleNamespace(
            stream=lambda _: self.stream, check=lambda _: None, applied_index=1, partition=self.partition
        )
        self.requests = RequestRouter("s0", self.send, tuple, lambda *where: self.partition(*where).leader)

    def __getitem__(self, _service):
        return self

    def guarantees_of(self, _settings):
        return DEFAULT_GUARANTEES

    async def refresh(self):
        pass

    async def propose(self, operation):
        self.stream.settings = operation.settings

    async def change(self, _operation):
        raise EditProposedError

    def partition(self, _stream, number):
        return self.stream.partitions[number]

    async def send(self, leader, _name, _payload):
        await self.faults.get(leader, trio.lowlevel.checkpoint)()
        return b""


async def unreachable():
    raise UnreachableError


@pytest.fixture
def cluster(monkeypatch):
    monkeypatch.setattr("liftbridge.broker.stream_admin.editing.check_edit_stream", lambda *_: None)
    monkeypatch.setattr(StreamEditor, "_check_subjects", lambda *_: trio.lowlevel.checkpoint())
    return FakeCluster(ServerConfig())


@pytest.mark.parametrize("fault", [trio.sleep_forever, unreachable])
async def test_edit_fails_until_every_leader_confirms(cluster, fault, autojump_clock):
    admin = StreamEditor(cluster)
    cluster.faults["s2"] = fault
    for _ in range(2):  # the second request finds the stored "off", and has to wait too
        with pytest.raises(MetadataError, match=r"came from s2 within.*cluster status.*repeat") as raised:
            await admin.edit(TURN_ON, None)
        assert raised.value.code is Reason.FAILED_PRECONDITION
        assert cluster.stream.settings.nats_plain is False
    cluster.faults.clear()
    with pytest.raises(EditProposedError):
        await admin.edit(TURN_ON, None)


async def test_edit_continues_when_an_unreachable_leader_is_replaced(cluster, autojump_clock):
    async def replaced():
        cluster.stream.partitions[1].leader = "s3"
        raise UnreachableError

    cluster.faults["s2"] = replaced
    with pytest.raises(EditProposedError):
        await StreamEditor(cluster).edit(TURN_ON, None)


async def test_paused_partition_needs_no_confirmation(cluster, autojump_clock):
    cluster.faults["s2"], cluster.stream.partitions[1].paused = unreachable, True
    with pytest.raises(EditProposedError):
        await StreamEditor(cluster).edit(TURN_ON, None)
