"""The pods of the Helm chart run as processes (`pods.py`), and do what `pod_scenarios.py` describes.

The long scenarios start many servers. `make test-deploy` runs them, `make test-all` only the short one.
"""

import pods
import pytest
from deploy_tools import long_test, program

SHORT = "clients_outside"
LONG = ("one_three_one_three", "upgrade_with_everything_protected")


@pytest.mark.timeout(pods.SCENARIO_SECONDS + 60)
@pytest.mark.parametrize("scenario", [SHORT, *(pytest.param(name, marks=long_test) for name in LONG)])
def test_pods(scenario):
    program("helm")
    if reason := pods.missing():
        pytest.skip(reason)
    done = pods.in_namespaces(pods.INIT.with_name("pod_scenarios.py"), scenario)
    assert done.returncode == 0, done.stderr
