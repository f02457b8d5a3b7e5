"""`liftbridge-bench` as a user runs it, against the real server."""

import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import no_sync
import pytest
from bench_support import bench
from harness import Server, start_python

from liftbridge.proto import api_pb2

MESSAGES = 5000
# Prints the process id of the server when that is ready, and then waits instead of starting the load.
HELD = """
import sys, trio
from liftbridge.bench import main, server

wait = server.LiftbridgeProcess.wait_ready_async

async def hold(process, seconds):
    await wait(process, seconds)
    print(process.pid, flush=True)
    await trio.sleep_forever()

server.LiftbridgeProcess.wait_ready_async = hold
sys.exit(main.main())
"""


def interrupted(interrupt, *arguments: object, directory: Path) -> "tuple[int, str]":
    """Run the command, and call `interrupt(process, server_pid)`. Returns exit status and standard error."""
    words = ["-c", HELD, *map(str, arguments), "--data-dir", str(directory)]
    read, write = os.pipe()
    with open(os.devnull) as nothing, open(read) as out, tempfile.TemporaryFile("w+") as err:
        process = start_python(words, no_sync.SWITCH, (nothing.fileno(), write, err.fileno()))
        os.close(write)
        try:
            if pid := out.readline():
                interrupt(process, int(pid))
            status = process.wait(60)
        finally:
            process.kill()
            process.wait()
        err.seek(0)
        return status, err.read()


@pytest.mark.quick
def test_ingest_stores_every_message(tmp_path):
    out, err = bench(
        "ingest", "--messages", MESSAGES, "--sync", "both", "--repeat", 2, "--json", cwd=tmp_path
    )
    report = json.loads(out)
    assert err == ""  # no progress bar, no warnings
    assert report["command"] == "ingest"
    assert [result["settings"]["sync"] for result in report["results"]] == ["never", "always"]
    for result in report["results"]:
        assert len(result["runs"]) == 2
        for run in result["runs"]:
            assert (run["stored"], run["lost"]) == (MESSAGES, 0)
            assert run["messages_per_second"] == pytest.approx(MESSAGES / run["seconds"])
            assert run["published_seconds"] > 0
            assert run["nats_alone_messages_per_second"] > 0
        speeds = [run["messages_per_second"] for run in result["runs"]]
        summary = result["summary"]["messages_per_second"]
        assert (summary["min"], summary["max"]) == (min(speeds), max(speeds))
        assert 0 < result["disk"]["fdatasync_p50_us"] <= result["disk"]["fdatasync_p99_us"]
        if sys.platform == "linux":
            assert all(run["server_cpu_us_per_message"] > 0 for run in result["runs"])
            assert all(run["nats_cpu_us_per_message"] > 0 for run in result["runs"])
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("window", [65535, 16 << 20])
def test_subscribe_delivers_every_message(tmp_path, running_server, window):
    load = ["--messages", MESSAGES, "--size", 100, "--window", window]
    out, err = bench("subscribe", *load, *running_server, "--repeat", 1, "--json", cwd=tmp_path)
    report = json.loads(out)
    assert err == ""
    (result,) = report["results"]
    assert result["settings"]["window"] == window
    (run,) = result["runs"]
    assert run["messages_per_second"] == pytest.approx(MESSAGES / run["seconds"])
    assert run["wire_bytes_per_message"] > 100
    assert list(tmp_path.iterdir()) == []


def test_ceiling_is_optional(tmp_path, running_server):
    arguments = ["--messages", 1000, *running_server, "--repeat", 1, "--json", "--no-ceiling"]
    out, _ = bench("ingest", *arguments, cwd=tmp_path)
    (result,) = json.loads(out)["results"]
    assert result["runs"][0]["nats_alone_messages_per_second"] is None
    assert result["summary"]["nats_alone_messages_per_second"] is None


def test_text_report_names_all_figures(tmp_path):
    out, _ = bench("ingest", "--messages", 1000, "--sync", "never", "--repeat", 1, cwd=tmp_path)
    assert "liftbridge-bench ingest, liftbridge " in out
    assert "sync never, messages 1,000, size 128" in out
    assert "fdatasync p50" in out
    (lost,) = (line for line in out.splitlines() if "messages lost" in line)
    assert lost.split()[-3:] == ["0", "0", "0"]


def test_bench_uses_a_running_server(tmp_path):
    with Server(tmp_path / "server") as server:
        assert server.process is not None
        common = [
            "--server",
            server.address,
            "--nats",
            server.nats_url,
            "--messages",
            3000,
            "--repeat",
            1,
            "--json",
        ]
        out, _ = bench("ingest", *common, "--server-pid", server.process.pid, cwd=tmp_path)
        ingest = json.loads(out)["results"][0]
        subscribe = json.loads(bench("subscribe", *common, cwd=tmp_path)[0])["results"][0]
        # It is left as it was found.
        assert not server.api().FetchMetadata(api_pb2.FetchMetadataRequest(), timeout=30).streamMetadata
    assert ingest["settings"]["sync"] == subscribe["settings"]["sync"] == "as the running server has it"
    assert ingest["runs"][0]["lost"] == 0
    assert (ingest["runs"][0]["server_cpu_us_per_message"] is not None) == (sys.platform == "linux")
    assert ingest["runs"][0]["nats_cpu_us_per_message"] is None
    assert ingest["disk"] == {}


def test_message_above_nats_limit_is_reported(tmp_path):
    _, err = bench("ingest", "--messages", 10, "--size", 2_000_000, "--sync", "never", cwd=tmp_path, status=1)
    assert "NATS takes messages of at most 1048576 bytes" in err
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        (["--server", "127.0.0.1:1"], "cannot connect to 127.0.0.1:1"),
        (["--server", "nowhere:port"], "write host:port"),
        (["--data-dir", "missing"], "missing is not a directory"),
    ],
)
def test_impossible_benchmark_is_explained(tmp_path, arguments, text):
    _, err = bench("ingest", *arguments, cwd=tmp_path, status=1)
    assert err.startswith("liftbridge-bench: ")
    assert text in err
    assert "Traceback" not in err


@pytest.mark.sample("ingest", "e2e", "recover")
@pytest.mark.parametrize("workload", ["ingest", "publish", "e2e", "mixed", "recover"])
def test_dead_server_is_reported_and_files_are_removed(tmp_path, workload):
    status, err = interrupted(lambda _, pid: os.kill(pid, signal.SIGKILL), workload, directory=tmp_path)
    assert status == 1
    assert "the server exited unexpectedly with status -9" in err
    assert "Traceback" not in err
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("numbers", [[signal.SIGINT], [signal.SIGTERM], [signal.SIGTERM, signal.SIGTERM]])
def test_stopped_benchmark_leaves_no_files(tmp_path, numbers):
    """`timeout` of coreutils sends its signal to the process, and again to its group."""
    servers = []

    def stop(process, pid):
        servers.append(pid)
        for number in numbers:
            process.send_signal(number)
            time.sleep(0.01)  # two signals at once would be one

    assert interrupted(stop, "ingest", directory=tmp_path) == (130, "liftbridge-bench: stopped\n")
    assert not alive(servers[0])
    assert list(tmp_path.iterdir()) == []


def alive(pid: int) -> bool:
    state = subprocess.run(
        ["ps", "-o", "stat=", "-p", str(pid)], capture_output=True, text=True
    ).stdout.strip()
    return bool(state) and not state.startswith("Z")
