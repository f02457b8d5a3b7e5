"""A bug in a callback of the poller, which the virtual cluster does not run, spares the other streams."""

import grpc
import pytest
from calls import create, publish
from harness import Server
from operating import Operator

FAIL_ONCE_AFTER_A_SYNC = """
from liftbridge.broker.partitions.replica.replica_log import ReplicaLog

def on_synced(replica, offset, original=ReplicaLog._on_synced, errors=[KeyError()]):
    if errors and offset and replica.stream.name == "broken":
        raise errors.pop()
    original(replica, offset)

ReplicaLog._on_synced = on_synced
"""


@pytest.mark.contains_failures
def test_bug_after_a_sync_reopens_only_its_log(tmp_path):
    with Server(tmp_path, {"streams.sync.policy": "always"}, prepare=FAIL_ONCE_AFTER_A_SYNC) as server:
        api = server.api()
        create(api, "broken")
        create(api, "healthy")
        with pytest.raises(grpc.RpcError, match="KeyError"):
            publish(api, "broken", b"first")
        publish(api, "healthy", b"first")
        server.wait_log("broken/0 works again")
        publish(api, "broken", b"second")
        assert [each.cause for each in Operator(server).Status().brokers[0].problems] == ["task_failed"]
        assert server.stop() == 0
    (line,) = Server.contained_failures
    assert "the task 'sync' of broken/0" in line
