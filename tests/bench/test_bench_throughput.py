"""The benchmarks `throughput` and `scaling`."""

import itertools
import sys

import pytest
from bench_support import rows
from deploy_tools import program

from liftbridge.bench.errors import BenchError

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells the CPU time of others")


def turns(part, rates):
    return [part("loads").Result(rate, 1) for rate in rates]


def compiling(part, shares):
    """Return a turn whose rate is its number, and in which the JVM compiles for the next of these shares."""
    result = part("loads").Result
    return (result(number, 2, compiler_cpu_us=2 * share) for number, share in enumerate(shares)).__next__


def test_turn_counts_only_when_the_jvm_has_stopped_compiling(part):
    first_warm_turn = part("throughput").first_warm_turn
    assert first_warm_turn("Kafka", compiling(part, [0.4, 0.2, 0.03, 0])).rate == 2
    assert first_warm_turn("Liftbridge", compiling(part, [0, 0])).rate == 0
    with pytest.raises(BenchError, match="still compiling"):
        first_warm_turn("Kafka", compiling(part, itertools.repeat(0.4)))


def test_ratio_is_to_the_better_kafka(part):
    rates = {"library": 300, "kafka": 100, "kafka-linger": 200}
    found = part("throughput").rows("w", {key: turns(part, [rate]) for key, rate in rates.items()})
    assert [row[1:4] for row in found] == [
        ["Liftbridge", "300", "1.50"],
        ["Kafka, default linger", "200", ""],
    ]


@pytest.mark.exhaustive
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


@pytest.mark.exhaustive
@pytest.mark.long
@pytest.mark.timeout(900)
def test_scaling_reports_the_cost_of_a_message(run_benchmark, capsys):
    program("go")
    assert run_benchmark("scaling", "--servers=3", "--share=0.02", "--turns=1") == 0
    lines = rows(capsys.readouterr().out)
    assert [line[:3] for line in lines] == [["1", "3", "36"]]
    assert float(lines[0][3]) > 0
