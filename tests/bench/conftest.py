"""The modules of benchmarks/, and a server for the benchmarks that do not need one of their own."""

import importlib
from pathlib import Path

import pytest


@pytest.fixture
def part(monkeypatch):
    """Imports a module of benchmarks/, which is no package."""
    monkeypatch.syspath_prepend(str(Path(__file__).parents[2] / "benchmarks"))
    return importlib.import_module


@pytest.fixture(scope="module")
def running_server(tmp_path_factory, deployment):
    """The arguments of `liftbridge-bench` that select this server."""
    with deployment(tmp_path_factory.mktemp("bench")) as server:
        addresses = ["--server", server.address, "--nats", server.nats_url]
        yield [*addresses, "--server-pid", server.pid, "--nats-pid", server.nats_pid]
