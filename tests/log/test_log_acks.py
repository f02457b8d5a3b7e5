"""A real server on the simulated disk: with `always`, no ack is sent before its sync."""

import errno
import os

import grpc
import pytest
from calls import TIMEOUT
from disk.machine import Action, plan
from disk.powerloss import Kind, read_journal
from harness import Server

from liftbridge.proto import api_pb2

# Records what the server does to its streams. The plan applies once the test has opened the FIFO.
ON_THE_DISK = """
import ctypes, threading
shim = ctypes.CDLL(None)
shim.disk_start({root!r}, {journal!r})

def break_on_request():
    kinds, at, *others = {plan!r}
    with open({fifo!r}, "w"):
        shim.disk_plan(kinds, ctypes.c_long(at), *others)

threading.Thread(target=break_on_request, daemon=True).start()
"""


def publish(api):
    return api.Publish(api_pb2.PublishRequest(stream="orders", value=b"x"), timeout=TIMEOUT).ack.offset


def test_unsynced_message_gets_no_ack_after_failed_sync(machine, tmp_path):
    """The sync fails, and the message is only in the page cache."""
    journal, fifo = tmp_path / "journal", tmp_path / "fifo"
    os.mkfifo(fifo)
    config = {"streams.sync.policy": "always"}
    server = Server(tmp_path / "server", config, environment={"LD_PRELOAD": machine.preload})
    server.prepare = ON_THE_DISK.format(
        root=bytes(server.data_dir / "streams"),
        journal=bytes(journal),
        fifo=bytes(fifo),
        plan=plan([Kind.SYNC], 1, Action.FAIL, errno.EIO, onwards=True),
    )

    def syncs():
        return sum(event.kind is Kind.SYNC for event in read_journal(journal))

    with server:
        api = server.api()
        api.CreateStream(api_pb2.CreateStreamRequest(name="orders", subject="orders"), timeout=TIMEOUT)
        assert publish(api) == 0
        before = syncs()
        assert publish(api) == 1
        assert syncs() > before

        fifo.read_bytes()  # returns when the plan applies
        with pytest.raises(grpc.RpcError) as error:
            publish(api)
        assert error.value.code() == grpc.StatusCode.UNKNOWN
        assert "fsync failed" in error.value.details()
        server.wait_log("orders/0 is offline: fsync failed")
