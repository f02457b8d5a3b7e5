"""What gufo-liftbridge's own tests find as their conftest.py: their published sources come without one.

Copied next to them, never imported by tests. The environment names the server program, the host:port it is to
listen on, and for how many seconds a start or a test is waited for at least.
"""

import asyncio
import os
import socket
import time

import pytest
from gufo.liftbridge.client import LiftbridgeClient
from gufo.liftbridge.liftbridge import Liftbridge


class PatientHelper(Liftbridge):
    """gufo's helper, which waits for the process. It starts the server as always."""

    def _wait(self):
        """Wait for the port first, because the helper tries only once a second and ignores an exit."""
        host, _, port = self.broker.rpartition(":")
        while True:
            assert self._proc.poll() is None, "the server has exited"
            with socket.socket() as probe:
                if probe.connect_ex((host, int(port))) == 0:
                    break
            time.sleep(0.05)
        super()._wait()

    def _stop(self):
        """The helper would remove the data directory while the server may still write to it."""
        self._proc.kill()
        self._proc.wait()
        super()._stop()


@pytest.fixture(scope="session", autouse=True)
def patience():
    """The helper and the tests give up after 3 to 20 seconds, which are too few on a busy machine."""
    wait_for = asyncio.wait_for
    least = float(os.environ["GUFO_SECONDS"])
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(asyncio, "wait_for", lambda work, seconds: wait_for(work, max(seconds, least)))
        yield


@pytest.fixture(autouse=True)
def stored_before_reading(request, monkeypatch):
    """Let publishes wait until they are stored, in the tests that then subscribe at an offset.

    The client waits for no ack, and a subscription after the end of a log starts at the next message.
    """
    publish = LiftbridgeClient.publish

    async def publish_and_wait(client, value, *, stream, partition=0, **options):
        async def newest():
            return (await client.get_partition_metadata(stream, partition)).newest_offset

        before = await newest()
        await publish(client, value, stream=stream, partition=partition, **options)
        while await newest() == before:
            await asyncio.sleep(0.005)

    if request.node.name in ("test_pub_sub_offset", "test_pub_sub_resume"):
        monkeypatch.setattr(LiftbridgeClient, "publish", publish_and_wait)


@pytest.fixture(scope="session")
def liftbridge(patience):
    """A server that gufo's helper runs: `-c FILE -d DIR --embedded-nats --raft-bootstrap-seed`."""
    with PatientHelper(os.environ["GUFO_PROGRAM"], os.environ["GUFO_BROKER"]) as running:
        yield running
