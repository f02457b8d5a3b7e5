"""`liftbridge-bench replicate --against jetstream`, with real clusters of both systems."""

import argparse
import json

from bench_support import bench
from ports import free_port

from liftbridge.bench.jetstream_cluster import _free_ports, jetstream_cluster


def test_each_server_gets_its_own_cluster_port():
    ports = _free_ports(3)
    assert len(set(ports)) == 3
    assert 0 not in ports


async def test_stream_has_three_replicas_and_publishers_reach_its_leader(tmp_path, monkeypatch):
    ports = [free_port() for _ in range(3)]  # another test could take a port that the system has chosen
    monkeypatch.setattr("liftbridge.bench.jetstream_cluster._free_ports", lambda count: ports)
    async with jetstream_cluster(argparse.Namespace(data_dir=tmp_path), "never", 3) as target:
        async with target.stream() as stream:
            info = await target._call(f"STREAM.INFO.{stream}", {})
            assert (info["config"]["num_replicas"], info["config"]["storage"]) == (3, "file")
            assert target.server.directory.name == info["cluster"]["leader"]
            assert len({pid for pid in target.server.pids.values() if pid}) == 3
    assert not list(tmp_path.iterdir())


def test_both_clusters_take_turns(tmp_path):
    load = ["--sync", "never", "--window", 1, "--via", "async", "--messages", 50, "--repeat", 1]
    out, _ = bench("replicate", "--against", "jetstream", *load, "--json", cwd=tmp_path)
    found = json.loads(out)
    assert [result["settings"]["target"] for result in found["results"]] == ["3 replicas", "jetstream"]
    assert [result["runs"][0]["acks"] for result in found["results"]] == [50, 50]
    (compared,) = found["ratios"]
    assert {"messages_per_second", "all_cpu_us_per_message", "ack_p99_us"} <= set(compared["ratios"])
