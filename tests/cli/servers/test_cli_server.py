"""A server in the foreground, in a process of its own."""

import subprocess
import sys

PROGRAM = """
import gc, os, signal, sys
from liftbridge.broker.foreground import run_in_foreground
from liftbridge.cli.servers.server import status_of

def started(addresses):
    print(gc.get_freeze_count(), len(gc.get_objects()), gc.get_threshold()[0], flush=True)
    os.kill(os.getpid(), signal.SIGTERM)

flags = {"nats.embedded": True, "clustering.raft.bootstrap.seed": True, "listen": "127.0.0.1:0"}
flags["data.dir"] = sys.argv[1]
gc.set_threshold(1234)
raise SystemExit(status_of(lambda: run_in_foreground(None, flags, embedded_port=0, started=started)))
"""


def test_permanent_objects_are_excluded_from_garbage_collection(tmp_path):
    command = [sys.executable, "-c", PROGRAM, str(tmp_path)]
    result = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)
    assert result.returncode == 0, result.stderr
    frozen, looked_at, threshold = map(int, result.stdout.split())
    assert frozen > 20_000
    assert looked_at < 1_000
    assert threshold == 1234, "the threshold for the startup is still set"
