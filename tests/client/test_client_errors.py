"""Every public exception and value survives pickling, and every error that the client makes has a reason."""

import ast
import dataclasses
import enum
import inspect
import pickle
from pathlib import Path

import pytest
from calls import fresh
from harness import Server

import liftbridge
import liftbridge.client as lc
import liftbridge.tables
from liftbridge.client import sync

pytestmark = pytest.mark.quick


def family(kind):
    return {kind}.union(*map(family, kind.__subclasses__()))


def copy_of(value):
    return pickle.loads(pickle.dumps(value))


ERRORS = sorted(family(lc.LiftbridgeError), key=lambda kind: kind.__name__)
# These belong to a connection, or describe a signature.
NOT_VALUES = {
    "Client",
    "Cluster",
    "Publisher",
    "PublishFuture",
    "Subscription",
    "Consumer",
    "Queue",
    "Job",
    "Partitioner",
}


@pytest.mark.parametrize("kind", ERRORS)
def test_exception_survives_pickling(kind):
    if issubclass(kind, lc.RpcError):
        error = kind(lc.StatusCode.ABORTED, "text", may_have_run=True, reason="NEWER")
        error.cut_off = True
    else:
        error = kind("s", 1, 7, 3) if kind is lc.LogTruncatedError else kind("text")
    copy = copy_of(error)
    assert (type(copy), str(copy), copy.args, vars(copy)) == (kind, str(error), error.args, vars(error))


@pytest.mark.parametrize("name", sorted({*lc.__all__, *sync.__all__} - NOT_VALUES))
def test_value_survives_pickling(name):
    kind = getattr(lc, name, None) or getattr(sync, name)
    if isinstance(kind, enum.Enum):
        assert copy_of(kind) is kind
    elif not inspect.isclass(kind):
        assert callable(kind) or name in ("StartPosition", "StopPosition", "ResetTarget")
    elif issubclass(kind, Exception):
        assert kind in ERRORS
    elif issubclass(kind, enum.Enum):
        assert all(copy_of(member) is member for member in kind)
    elif kind is lc.KeyHistory:
        history = kind([1])
        history.truncated = True
        assert (copy_of(history), copy_of(history).truncated) == ([1], True)
    elif kind is lc.RoundRobin:
        partitioner = kind()
        first = partitioner("s", b"", b"", 1000)
        assert copy_of(partitioner)("s", b"", b"", 1000) == (first + 1) % 1000
    else:
        assert dataclasses.is_dataclass(kind) or issubclass(kind, tuple)
        parameters = inspect.signature(kind).parameters.values()
        value = kind(**{each.name: 1 for each in parameters if each.default is each.empty})
        assert copy_of(value) == value


def test_results_contain_nothing_that_cannot_be_pickled(tmp_path):
    with Server(tmp_path, {"cursors.stream.partitions": 1}) as server, sync.connect(server.address) as client:
        cluster = client.cluster
        client.create_stream(name := fresh())
        ack = client.publish(name, b"", headers={"h": b""})
        client.set_cursor("c", name, 0, 0)
        with client.consumer("g", streams=[name], start="earliest") as messages:
            results = [
                *(ack, next(messages), client.metadata(groups=["g"]), client.partition(name)),
                *(cluster.status(), cluster.streams(), cluster.groups(), cluster.readers(name)),
                *(cluster.explain(name, 0), cluster.export_stream(name), cluster.finish_upgrade()),
                *(cluster.delete_message(name, 0), cluster.purge_stream(name, everything=True)),
            ]
        assert copy_of(results) == results


def test_no_error_of_the_client_gets_its_reason_from_its_text():
    """The constructor matches the text if it gets no reason, which is meant for older servers only."""
    makers = {kind.__name__ for kind in family(lc.RpcError)} | {"from_status"}
    root = Path(liftbridge.__file__).parent
    packages = ("client", "admin", "backup", "bench", "cli", "console", "tables", "testing", "importing")
    assert not [
        f"{path}:{node.lineno}"
        for package in packages
        for path in (root / package).rglob("*.py")
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Call)
        and ast.unparse(node.func).removeprefix("lc.") in makers
        and "reason" not in {keyword.arg for keyword in node.keywords}
    ]
