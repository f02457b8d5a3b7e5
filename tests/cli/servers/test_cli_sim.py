"""`liftbridge sim` as a user runs it."""

from __future__ import annotations

import json
import re

import pytest
from cli_support import RUNNER, environment
from harness import run_command
from rounds import soak

pytestmark = pytest.mark.quick


def sim(*arguments):
    return RUNNER.run(["sim", *arguments], environment())


def test_seeds_without_findings_exit_with_0():
    done = sim("--seed", "3", "--seeds", "7")
    assert done.status == 0
    assert done.out.startswith("7 seeds, ")
    assert done.out.endswith(" acked: nothing found\n")
    rates = r"\d+\.\d\d million events, [\d,]+ operations in a minute of CPU time\n"
    assert re.fullmatch(rates, done.err)


def test_trace_of_a_seed_is_reproducible():
    arguments = ("--seed", "4", "--profile", "power", "--trace")
    done = sim(*arguments)
    assert done.status == 0
    assert len(done.out.splitlines()) > 100
    assert "heal" in done.out
    assert run_command("sim", *arguments).out == done.out


def test_json_output_has_one_line_per_seed():
    done = sim("--seeds", "3", "--json", "--profile", "members")
    documents = [json.loads(line) for line in done.out.splitlines()]
    assert [document["seed"] for document in documents] == [0, 1, 2]
    assert all(document["profile"] == "members" and document["problem"] is None for document in documents)


@pytest.mark.soak
def test_cluster_simulation_reports_every_seed_and_profile():
    seeds = soak(3, 12)
    done = sim("cluster", "--seed", "12", "--seeds", str(seeds), "--json")
    documents = [json.loads(line) for line in done.out.splitlines()]
    assert done.status == 0
    assert {document["kind"] for document in documents} == {"cluster"}
    assert len({document["profile"] for document in documents}) == min(seeds, 9)
    assert sum(document["leaders"] for document in documents) > seeds
    assert all(document["operations"] > 0 for document in documents)


def test_profile_of_another_simulation_is_rejected():
    done = sim("consensus", "--profile", "failover")
    assert (done.status, done.out) == (2, "")
    assert "no profile failover of consensus: network, crashes, " in done.err


def test_unknown_profile_exits_with_status_2():
    done = sim("--profile", "floods")
    assert done.status == 2
    assert "everything" in done.err
    assert sim("--seeds", "0").status == 2
