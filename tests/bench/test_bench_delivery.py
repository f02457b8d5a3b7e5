"""`liftbridge-bench e2e`, `mixed`, `recover`, and `subscribe` with several, against the real server."""

import socket

import pytest
import trio
from bench_support import bench, leaves, run_of
from hpack import Encoder
from hyperframe.frame import DataFrame, HeadersFrame

from liftbridge.bench import delivery, replay
from liftbridge.bench.errors import BenchError

KEYS = ("p50", "p90", "p99", "p99_9", "p99_99", "max")


@pytest.mark.parametrize(
    ("arguments", "deliveries"),
    [
        (["--via", "nats", "--rate", 20_000], 1000),
        (["--via", "grpc", "--rate", 20_000, "--subscribers", 3, "--publishers", 2], 3000),
        (["--via", "batches", "--rate", 200_000, "--subscribers", 3, "--publishers", 2], 3000),
        (["--via", "nats", "--rate", 0, "--window", 16, "--ack-policy", "none"], 1000),
    ],
)
def test_latency_of_each_delivery(tmp_path, running_server, arguments, deliveries):
    result, run = run_of(tmp_path, "e2e", "--messages", 1000, *running_server, *arguments)
    assert run["delivered"] == deliveries
    assert run["acks"] == (0 if "none" in arguments else 1000)
    latencies = [run[f"delivery_{key}_us"] for key in KEYS]
    assert latencies == sorted(latencies)
    assert latencies[0] > 0
    assert result["latencies_us"]["delivery"][-1][1] == pytest.approx(run["delivery_max_us"])


def test_replay_in_batches_takes_fewer_bytes(tmp_path, running_server):
    arguments = ["subscribe", "--messages", 20_000, *running_server]
    (_, single), (_, batches) = run_of(tmp_path, *arguments), run_of(tmp_path, *arguments, "--batches")
    assert batches["wire_bytes_per_message"] < single["wire_bytes_per_message"]


@pytest.mark.parametrize("via", ["nats", "batches"])
def test_open_loop_keeps_its_rate(tmp_path, running_server, via):
    """The last of 100 messages at 400 a second is due after 0.2475 s, and not sent before."""
    _, run = run_of(tmp_path, "e2e", "--messages", 100, "--rate", 400, "--via", via, *running_server)
    assert run["seconds"] >= 0.2475


def test_publishers_and_subscribers_run_concurrently(tmp_path, running_server):
    arguments = ["--messages", 5000, "--publishers", 3, "--subscribers", 2, *running_server]
    _, run = run_of(tmp_path, "mixed", *arguments)
    assert (run["acks"], run["delivered"]) == (5000, 10_000)
    assert run["messages_per_second"] == pytest.approx(2 * run["published_per_second"])


@pytest.mark.parametrize("tail", [False, True])
def test_throughput_is_the_sum_over_subscribers(tmp_path, running_server, tail):
    arguments = ["subscribe", "--messages", 4000, "--subscribers", 3, *(["--tail"] if tail else [])]
    result, run = run_of(tmp_path, *arguments, *running_server)
    assert result["settings"]["subscribers"] == 3
    assert run["messages_per_second"] == pytest.approx(3 * 4000 / run["seconds"])
    assert run["wire_bytes_per_message"] > 128


@pytest.mark.parametrize("scan", [False, True])
def test_recovery_loses_no_message(tmp_path, scan):
    arguments = ["recover", "--messages", 2000, *(["--scan"] if scan else [])]
    result, run = run_of(tmp_path, *arguments)
    assert run["lost"] == 0
    assert run["gib"] > 2000 * 1024 / 2**30
    assert run["gib_per_second"] == pytest.approx(run["gib"] / run["seconds"])
    assert result["settings"]["index files"] == ("removed" if scan else "kept")


def test_recover_requires_an_own_server(tmp_path):
    _, err = bench("recover", "--server", "127.0.0.1:1", cwd=tmp_path, status=1)
    assert "takes no --server" in err


def test_latency_requires_values_with_space_for_a_timestamp(tmp_path, running_server):
    _, err = bench("e2e", "--size", 15, *running_server, cwd=tmp_path, status=1)
    assert "latency needs messages of 16 bytes at least" in err


async def test_lost_message_is_detected(monkeypatch):
    """The server delivers one message of two."""
    monkeypatch.setattr(replay, "SILENCE_MS", 100)
    ours, theirs = socket.socketpair()
    with ours, theirs:
        subscriber = replay.LiftbridgeSubscriber(ours, "host:1", 1 << 20)
        headers = HeadersFrame(1, Encoder().encode([(":status", "200")]), flags=["END_HEADERS"])
        theirs.sendall(headers.serialize() + DataFrame(1, b"\0\0\0\0\0" * 2).serialize())
        with pytest.raises(BaseException) as failed:  # a nursery makes a group of it
            await subscriber.follow("orders", 2)
    (error,) = leaves(failed.value)
    assert isinstance(error, BenchError)
    assert "failed after 1 messages: no data arrived from the server for 0.1 s" in str(error)


async def test_subscription_without_start_is_detected(autojump_clock):
    class Silent:
        live = False

    with pytest.raises(BenchError, match="not live within"):
        await delivery._until_live([Silent()])
    assert trio.current_time() >= delivery.SUBSCRIBE_TIMEOUT
