"""`liftbridge-bench publish` and the output of all workloads, against the real server."""

import argparse
import csv
import importlib.util
import io
import json
import sys

import pytest
from bench_support import bench, leaves
from harness import Server
from rounds import soak

from liftbridge.bench import publishing
from liftbridge.bench.errors import BenchError
from liftbridge.bench.jetstream_target import jetstream
from liftbridge.bench.main import main
from liftbridge.bench.running import SYNC_UNKNOWN
from liftbridge.bench.target import PublishWorkload

LATENCIES = [f"ack_{key}_us" for key in ("p50", "p90", "p99", "p99_9", "p99_99", "max")]


def figures(result: "dict[str, object]") -> "dict[str, float]":
    (run,) = result["runs"]
    return run


@pytest.mark.parametrize(
    ("arguments", "messages"),
    [
        (["--via", "nats", "--publishers", 3, "--sync", "both"], 9001),
        (["--via", "grpc", "--publishers", 2], 5000),
        (["--via", "grpc", "--window", 1, "--publishers", 2], 101),
        (["--via", "nats", "--window", 1, "--ack-policy", "all"], 100),
        (["--via", "nats", "--rate", 20_000, "--publishers", 2], 2000),
        (["--via", "grpc", "--size", 40_000, "--window", 8], 50),
        (["--via", "batches", "--publishers", 2], 5001),
        (["--via", "batches", "--window", 1], 20),
        (["--via", "batches", "--size", 40_000], 50),
    ],
)
def test_every_message_is_acked_once(tmp_path, running_server, arguments, messages):
    arguments = ["publish", *arguments, "--messages", messages, "--repeat", 1, "--json"]
    if "--sync" not in arguments:
        arguments += running_server
    out, err = bench(*arguments, cwd=tmp_path)
    report = json.loads(out)
    # Whether a run reaches its --rate depends on the machine.
    assert [line for line in err.splitlines() if "messages/s of --rate" not in line] == []
    assert [result["settings"]["sync"] for result in report["results"]] == (
        ["never", "always"] if "both" in arguments else [SYNC_UNKNOWN]
    )
    for result in report["results"]:
        assert result["settings"]["target"] == "liftbridge"
        run = figures(result)
        assert (run["acks"], run["stored"], run["lost"]) == (messages, messages, 0)
        assert run["messages_per_second"] == pytest.approx(messages / run["seconds"])
        latencies = [run[name] for name in LATENCIES]
        assert latencies == sorted(latencies)
        assert latencies[0] > 0
        curve = result["latencies_us"]["ack"]
        assert curve[-1] == [100.0, pytest.approx(run["ack_max_us"])]
        if sys.platform == "linux":
            assert run["server_cpu_us_per_message"] > 0
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    ("via", "window", "acks"), [("nats", 64, 0), ("grpc", 64, 0), ("grpc", 1, 200), ("batches", 64, 0)]
)
def test_stored_messages_are_counted_without_acks(tmp_path, running_server, via, window, acks):
    arguments = ["--via", via, "--window", window, "--ack-policy", "none", "--messages", 200]
    out, _ = bench("publish", *arguments, *running_server, "--repeat", 1, "--json", cwd=tmp_path)
    run = figures(json.loads(out)["results"][0])
    assert (run["acks"], run["stored"], run["lost"]) == (acks, 200, 0)
    assert (run["ack_p50_us"] is None) == (acks == 0)  # a unary call has an answer all the same


def test_refusal_in_a_batch_is_reported(tmp_path, running_server):
    arguments = ["--via", "batches", "--size", 2_000_000, "--messages", 1, *running_server]
    _, err = bench("publish", *arguments, cwd=tmp_path, status=1)
    assert "INTERNAL: the message is larger than NATS max_payload" in err


def test_csv_has_a_line_for_each_run(tmp_path):
    arguments = ["publish", "--messages", 500, "--sync", "never", "--repeat", 2]
    out, err = bench(*arguments, "--csv", "-", cwd=tmp_path)
    rows = list(csv.DictReader(io.StringIO(out)))
    assert err == ""
    assert [(row["command"], row["run"], row["acks"], row["sync"]) for row in rows] == [
        ("publish", "1", "500", "never"),
        ("publish", "2", "500", "never"),
    ]
    assert all(float(row["ack_p99_us"]) > 0 and row["machine_commit"] for row in rows)


def test_text_report_csv_file_and_plot_are_written(tmp_path):
    plot = ["--plot", "runs.png"] if importlib.util.find_spec("matplotlib") else []
    arguments = ["publish", "--against", "jetstream", "--messages", 100, "--sync", "never", "--repeat", 1]
    out, _ = bench(*arguments, "--csv", "runs.csv", *plot, cwd=tmp_path)
    assert "ack latency p99.99, us" in out
    lines = out.partition("liftbridge / jetstream, sync never, medians\n")[2].splitlines()
    assert [line.split()[0] for line in lines][:2] == ["messages/s", "MB/s"]
    rows = csv.DictReader(io.StringIO((tmp_path / "runs.csv").read_text()))
    assert [(row["target"], row["stored"]) for row in rows] == [("liftbridge", "100"), ("jetstream", "100")]
    if plot:
        assert (tmp_path / "runs.png").read_bytes().startswith(b"\x89PNG")


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        (["--json", "--csv", "-"], "one of --json and --csv -"),
        (["--csv", "missing/runs.csv"], "missing is not a directory"),
        (["--plot", "runs.txt"], "ends with .png"),
    ],
)
def test_unwritable_output_fails_before_the_run(arguments, text, capsys):
    assert main(["publish", *arguments]) == 1
    assert text in capsys.readouterr().err


def test_plot_without_matplotlib_names_the_package(capsys, monkeypatch):
    monkeypatch.setattr("liftbridge.bench.plot.importlib.util.find_spec", lambda name: None)
    assert main(["publish", "--plot", "runs.png"]) == 1
    assert "pip install '.[bench]'" in capsys.readouterr().err


def test_negative_ack_is_reported_as_cause(tmp_path):
    """NATS accepts the message, and the server refuses it."""
    with Server(tmp_path / "server", {"clustering.replication.max.bytes": 1000}) as server:
        common = ["--server", server.address, "--nats", server.nats_url, "--messages", 10, "--repeat", 1]
        for via, window, text in (
            ("nats", 10, "ack with the error TOO_LARGE"),
            ("grpc", 10, "BAD_REQUEST: the message is larger than clustering.replication.max.bytes"),
            ("grpc", 1, "INVALID_ARGUMENT: the message is larger than clustering.replication.max.bytes"),
        ):
            arguments = ["publish", "--size", 2000, "--via", via, "--window", window, *common]
            out, err = bench(*arguments, cwd=tmp_path, status=1)
            assert out == ""
            assert text in err


def test_nats_error_is_reported_as_cause(tmp_path, running_server):
    arguments = ["publish", "--size", 2_000_000, "--messages", 10, *running_server]
    _, err = bench(*arguments, cwd=tmp_path, status=1)
    assert "NATS takes messages of at most 1048576 bytes" in err


@pytest.mark.soak
@pytest.mark.parametrize(
    ("arguments", "sync"),
    [
        (["--window", 32, "--publishers", 2], "both"),
        (["--window", 1], soak("never", "both")),
        (["--ack-policy", "none"], soak("never", "both")),
    ],
)
def test_jetstream_runs_the_same(tmp_path, arguments, sync):
    policies, count = ["never", "always"] if sync == "both" else [sync], soak(80, 300)
    arguments = ["publish", *arguments, "--against", "jetstream", "--messages", count, "--repeat", 2]
    out, err = bench(*arguments, "--sync", sync, "--json", cwd=tmp_path)
    assert err == ""
    report = json.loads(out)
    assert [(result["settings"]["target"], result["settings"]["sync"]) for result in report["results"]] == [
        (target, policy) for policy in policies for target in ("liftbridge", "jetstream")
    ]
    for result in report["results"]:
        assert len(result["runs"]) == 2
        for run in result["runs"]:
            assert (run["acks"], run["stored"], run["lost"]) == (
                0 if "none" in arguments else count,
                count,
                0,
            )
    assert [ratio["sync"] for ratio in report["ratios"]] == policies
    for number, ratio in enumerate(report["ratios"]):
        assert (ratio["target"], ratio["against"]) == ("liftbridge", "jetstream")
        ours, theirs = (
            report["results"][2 * number + i]["summary"]["messages_per_second"]["median"] for i in (0, 1)
        )
        assert ratio["ratios"]["messages_per_second"] == pytest.approx(ours / theirs)
    assert list(tmp_path.iterdir()) == []


def test_comparison_requires_own_servers(tmp_path):
    _, err = bench("publish", "--against", "jetstream", "--server", "127.0.0.1:1", cwd=tmp_path, status=1)
    assert "takes no --server" in err


async def test_jetstream_error_is_reported_as_cause(tmp_path):
    """No stream records the subject, so NATS reports that there are no responders."""
    async with jetstream(argparse.Namespace(data_dir=tmp_path), "never") as target:
        async with publishing.publishers(target, "nobody", PublishWorkload(10, 100, window=5)) as source:
            with pytest.raises(BaseException) as failed:  # a nursery makes a group of it
                await source.run()
        assert "NATS/1.0 503" in str(leaves(failed.value)[0])
        with pytest.raises(BenchError, match=r"JetStream refuses STREAM.INFO.nobody: stream not found"):
            await target.stored("nobody")
