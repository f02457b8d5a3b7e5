"""The benchmarks `throughput` and `scaling`."""

import sys

import pytest
from bench_support import rows
from deploy_tools import program

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells the CPU time of others")


def turns(part, rates, costs=(1,) * 6):
    return [part("loads").Result(rate, cost) for rate, cost in zip(rates, costs, strict=False)]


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
def test_library_stubs_and_jetstream_publish_and_replay(run_benchmark, capsys):
    program("go")
    systems = "--systems=library,batches,subscribed,jetstream"
    workloads = ["--only=1 server, 12", "--only=publish 256", "--only=replay"]
    assert run_benchmark("throughput", systems, *workloads, "--share=0.01", "--turns=1") == 0
    assert [row[1] for row in rows(capsys.readouterr().out)] == [
        *["Liftbridge", "Liftbridge, plain stubs", "Liftbridge, NATS subscriber"],
        *["Liftbridge", "Liftbridge, plain stubs", "Liftbridge, NATS subscriber", "JetStream"],
        *["Liftbridge", "Liftbridge, plain stubs", "JetStream"],
    ]


@pytest.mark.long
@pytest.mark.timeout(900)
def test_scaling_reports_the_cost_of_a_message(run_benchmark, capsys):
    program("go")
    assert run_benchmark("scaling", "--servers=3", "--share=0.02", "--turns=1") == 0
    lines = rows(capsys.readouterr().out)
    assert [line[:3] for line in lines] == [["1", "3", "36"]]
    assert float(lines[0][3]) > 0
