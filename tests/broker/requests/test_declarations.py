"""The names and encodings of requests, which released servers rely on."""

import importlib
import sys

import pytest

from liftbridge.broker.cluster.health.clock_skew import CLOCK
from liftbridge.broker.cluster.stop_wait import STOPS
from liftbridge.broker.requests import PeerRequest

RELEASED = {
    "cluster": ["upgrade"],
    "cursors": ["list", "store-missing"],
    "data": ["revision"],
    "forwarding": ["interrupt", "key"],
    "group": ["report"],
    "handover": ["go-on", "hold", "move"],
    "leaders": ["force"],
    "metadata": ["propose", "read", "register"],
    "mirrors": ["copy-state", "ends"],
    "nats": ["path"],
    "partitions": ["count", "find-time", "inventory", "settled"],
    "queues": ["change", "describe", "isolate", "letters", "store"],
    "replicas": ["compare_range", "explain", "read_range"],
    "server": ["clock", "health", "stops"],
    "session": ["heartbeat"],
    "standby": ["checkpoint", "drain", "fetch", "invite"],
    "storage": ["problem"],
    "streams": ["describe", "erasure_state", "plan_erasure", "plan_purge"],
    "subscriptions": ["list"],
    "succession": ["join", "take"],
}


def test_each_released_name_is_declared_once():
    importlib.import_module("liftbridge.broker.app")
    modules = [module for name, module in sys.modules.items() if name.startswith("liftbridge.broker.")]
    kinds = {each for module in modules for each in vars(module).values() if type(each) is PeerRequest}
    declared = [each.name for each in kinds]
    assert len(declared) == len(set(declared))
    assert set(declared) >= {f"{area}.{name}" for area, names in RELEASED.items() for name in names}


@pytest.mark.parametrize(
    ("kind", "answer", "data"),
    [(CLOCK, -2, b"\xff" * 7 + b"\xfe"), (STOPS, True, b"1"), (STOPS, False, b"")],
)
def test_answers_that_are_not_protobuf(kind, answer, data):
    assert (kind.answer.encode(answer), kind.answer.decode(data)) == (data, answer)
