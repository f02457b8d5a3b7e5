"""The modules of benchmarks/, and a server for the benchmarks that do not need one of their own."""

import importlib
import sys
from pathlib import Path

import pytest
from ports import free_port


@pytest.fixture
def part(monkeypatch):
    """Imports a module of benchmarks/, which is no package."""
    monkeypatch.syspath_prepend(str(Path(__file__).parents[2] / "benchmarks"))
    return importlib.import_module


@pytest.fixture
def run_benchmark(part, monkeypatch, tmp_path):
    """Runs a program of benchmarks/ in this process, and returns its exit status. It must leave no data."""
    # Another test could take a port that the system has chosen.
    monkeypatch.setattr(part("deployments"), "_free_ports", lambda count: [free_port() for _ in range(count)])

    def run(name, *arguments):
        data = tmp_path / "data"
        monkeypatch.setattr(sys, "argv", [name, f"--data-dir={data}", *arguments])
        status = part(name).main()
        assert list(data.iterdir()) == []
        return status

    return run


@pytest.fixture(scope="module")
def running_server(tmp_path_factory, deployment):
    """The arguments of `liftbridge-bench` that select this server."""
    with deployment(tmp_path_factory.mktemp("bench")) as server:
        addresses = ["--server", server.address, "--nats", server.nats_url]
        yield [*addresses, "--server-pid", server.pid, "--nats-pid", server.nats_pid]
