"""A cluster from `cluster init` on several machines, as `host_scenario.py` describes it."""

import pods
import pytest


@pytest.mark.long
@pytest.mark.timeout(pods.SCENARIO_SECONDS + 60)
def test_cluster_is_closed_to_strangers_and_loses_nothing_to_a_new_host_or_certificate(tmp_path):
    if reason := pods.missing():
        pytest.skip(reason)
    done = pods.in_namespaces(pods.INIT.with_name("host_scenario.py"), tmp_path)
    print(done.stdout, done.stderr)
    assert done.returncode == 0
