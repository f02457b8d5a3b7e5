"""The benchmarks `throughput` and `scaling`, and those of groups, idle readers and plain messages."""

import struct
import subprocess
import sys

import pytest
from bench_support import rows
from deploy_tools import program
from ports import free_port

from liftbridge.client import sync

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells the CPU time of others")


def turns(part, rates, costs=(1,) * 6):
    return [part("real_clients").Result(rate, cost, 1, 0) for rate, cost in zip(rates, costs, strict=False)]


def run(part, monkeypatch, name, *arguments):
    monkeypatch.setattr(sys, "argv", [name, *arguments])
    # Another test could take a port that the system has chosen.
    monkeypatch.setattr(part("deployments"), "_free_ports", lambda count: [free_port() for _ in range(count)])
    return part(name).main()


def test_jvm_is_steady_only_when_it_gets_neither_faster_nor_cheaper(part):
    is_steady = part("throughput").is_steady
    assert is_steady(turns(part, [50, 100, 101, 99, 130, 102]))
    assert not is_steady(turns(part, [100] * 5))
    assert not is_steady(turns(part, [100, 100, 100, 110, 90, 110]))
    assert not is_steady(turns(part, [100] * 6, [3, 3, 3, 2, 2, 2]))


def test_ratio_is_to_the_better_kafka(part):
    rates = {"library": 300, "kafka": 100, "kafka-linger": 200}
    found = part("throughput").rows("w", {key: turns(part, [rate]) for key, rate in rates.items()})
    assert [row[1:4] for row in found] == [
        ["Liftbridge", "300", "1.50"],
        ["Kafka, default linger", "200", ""],
    ]


@pytest.mark.long
@pytest.mark.timeout(900)
def test_go_and_python_stubs_publish_and_replay(part, monkeypatch, capsys):
    program("go")
    systems = "--systems=library,batches,subscribed,grpcio,grpcio-batches"
    workloads = ["--only=1 server, 12", "--only=publish 256", "--only=replay", "--only=Python"]
    run(part, monkeypatch, "throughput", systems, *workloads, "--share=0.01", "--turns=1")
    assert [row[1] for row in rows(capsys.readouterr().out, "throughput")] == [
        *["Liftbridge", "Liftbridge, plain stubs", "Liftbridge, NATS subscriber"] * 2,
        *["Liftbridge", "Liftbridge, plain stubs"],
        *["grpcio, batches", "grpcio, single messages"] * 2,
    ]


@pytest.mark.long
@pytest.mark.timeout(900)
def test_scaling_reports_the_cost_of_a_message(part, monkeypatch, capsys):
    program("go")
    run(part, monkeypatch, "scaling", "--servers=3", "--share=0.02", "--turns=1")
    lines = rows(capsys.readouterr().out, "scaling")
    assert [line[:3] for line in lines] == [["1", "3", "36"]]
    assert float(lines[0][3]) > 0


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.direct_only
def test_audit_counts_distinct_doubled_and_reordered_messages(part, running_server, tmp_path):
    program("go")
    address, stored = running_server[1], [(0, 0), (0, 3), (1, 0), (0, 1), (0, 1), (1, 0), (1, 1)]
    with sync.connect(address) as client:
        client.create_stream("s")
        for publisher, number in stored:
            client.publish("s", struct.pack(">II", publisher, number))
    flags = ["--mode=audit", "--clients=2", f"--address={address}", f"--messages={len(stored)}"]
    assert subprocess.check_output([part("real_clients").build_go_load(tmp_path), *flags]) == b"5 2 1\n"


@pytest.mark.long
@pytest.mark.timeout(900)
def test_member_and_subscriptions_read_all_events(part, monkeypatch, capsys):
    program("go")
    run(part, monkeypatch, "group_reading", "--messages=12000", "--turns=1")
    readers = [row[0] for row in rows(capsys.readouterr().out, "consumer groups")]
    assert readers == ["SubscribeBatches from the leaders", "Consume on one server"]


def test_groups_that_start_together_settle(part, monkeypatch, capsys):
    run(part, monkeypatch, "group_joins", "--members", "2", "20", "--partitions=3", "--turns=1")
    assert [row[:2] for row in rows(capsys.readouterr().out, "joins")] == [["3", "2"], ["3", "20"]]


def test_idle_readers_of_both_kinds_are_measured(part, monkeypatch, capsys):
    monkeypatch.setattr(part("idle_readers"), "SETTLE_SECONDS", 0.1)
    monkeypatch.setattr(part("idle_readers"), "BASELINE_SECONDS", 0.1)
    arguments = "--readers=4", "--servers=1", "--seconds=0.1", "--group-sizes", "0", "2"
    run(part, monkeypatch, "idle_readers", *arguments)
    readers = [row[1] for row in rows(capsys.readouterr().out, "idle readers")]
    assert readers == ["4 subscribers", "4 members, 2 in a group"]
