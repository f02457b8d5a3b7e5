"""The verdict of benchmarks/growth.py, and a small run of all its workloads."""

import sys
from argparse import Namespace

import pytest
from bench_support import rows
from ports import free_port


@pytest.mark.parametrize(
    ("costs", "status"),
    [
        ([{"cpu": 11}], 0),
        ([{"cpu": 14}, {"cpu": 11}], 0),
        ([{"cpu": 14}, {"snapshot": 15}], 1),
        ([{"restart_memory": 31}] * 2, 1),
    ],
)
def test_workload_fails_if_every_turn_exceeds_a_limit(
    part, run_benchmark, monkeypatch, capsys, costs, status
):
    growth = part("growth")
    few = growth.Costs(1, 1, 1, 1, 1, 1)
    idle = [growth.NOTHING._replace(restart_cpu=1), growth.NOTHING]
    results = [*idle, *(each for many in costs for each in (few, few._replace(**many)))]
    monkeypatch.setattr(growth, "measure_costs", lambda *_: results.pop(0))
    monkeypatch.setattr(growth, "WORKLOADS", {"only": growth.Workload(None, 1, max_memory_mb=30)})
    assert run_benchmark("growth", "--turns=2") == status
    (row,) = rows(capsys.readouterr().out)
    assert (results, sum("too much" in cell for cell in row)) == ([], status)


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells the CPU time of others")
@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("needs_authorization", [False, True])
def test_all_workloads_run(part, monkeypatch, tmp_path, needs_authorization):
    growth = part("growth")
    monkeypatch.setattr(part("deployments"), "_free_ports", lambda count: [free_port() for _ in range(count)])

    async def run_all(session, count):
        name = session.name
        for number, workload in enumerate(growth.WORKLOADS.values()):
            if workload.needs_authorization == needs_authorization:
                session.name = f"{name}{number}x"
                await workload.run(session, count)

    workload = growth.Workload(run_all, 1, needs_authorization=needs_authorization)
    costs = growth.measure_costs(part("runner").Runner(Namespace(), tmp_path), workload, 1)
    assert costs.snapshot > 0
