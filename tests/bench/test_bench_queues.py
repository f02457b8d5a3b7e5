"""Short runs of `benchmarks/queues.py` and `ordered_queues.py`."""

import importlib.util
import multiprocessing
import shutil
import subprocess
import sys

from bench_support import BENCHMARKS
from ports import free_port


def test_systems_are_compared(tmp_path, monkeypatch, capsys):
    monkeypatch.syspath_prepend(str(BENCHMARKS))
    # It gets another name, because `queues` is also a folder of tests.
    spec = importlib.util.spec_from_file_location("queues_benchmark", BENCHMARKS / "queues.py")
    queues = importlib.util.module_from_spec(spec)
    monkeypatch.setitem(sys.modules, spec.name, queues)
    spec.loader.exec_module(queues)
    # Another test could take a port that the system has chosen.
    monkeypatch.setattr(queues.deployments, "_free_ports", lambda count: [free_port() for _ in range(count)])
    # Otherwise, each of the workers would import the clients.
    queues.PROCESSES = multiprocessing.get_context("forkserver")
    queues.PROCESSES.set_forkserver_preload(["liftbridge.client", "nats"])

    redis = bool(shutil.which("redis-server") and importlib.util.find_spec("hiredis"))
    systems = ["liftbridge", "jetstream", *["redis"] * redis]
    small = ["--jobs", "200", "--workers", "1", "--seconds", "0.05", "--repeat", "1", "--sync", "never"]
    queues.main(queues.parse(["--system", *systems, *small, "--data-dir", str(tmp_path)]))
    assert capsys.readouterr().out.count("| never |") == 3 + 2 * redis
    assert list(tmp_path.iterdir()) == []


def test_ordered_queue_is_compared_with_an_unordered_one(tmp_path):
    small = ["--jobs", "200", "--slow-jobs", "50", "--workers", "1", "--repeat", "1", "--sync", "never"]
    command = [sys.executable, BENCHMARKS / "ordered_queues.py", *small]
    done = subprocess.run(command, cwd=tmp_path, stdout=subprocess.PIPE, text=True, check=True)
    assert done.stdout.count("ordered |") == 2
