"""Programs that tests of `deploy/` need. Users may lack them, so their tests are skipped with the reason."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from suites import require_extended

DEPLOY = Path(__file__).parents[2] / "deploy"
FROM = {
    "helm": "make deploy-tools",
    "actionlint": "make deploy-tools",
    "zizmor": "make deploy-tools",
    "promtool": "apt install prometheus",
    "prometheus": "apt install prometheus",
    "systemd-analyze": "apt install systemd",
    "debootstrap": "apt install debootstrap",
    "systemd-nspawn": "apt install systemd-container",
    "buildah": "apt install buildah",
    "nginx": "apt install nginx",
    "haproxy": "apt install haproxy",
    "go": "apt install golang",
    "node": "apt install nodejs",
    "npm": "apt install npm",
    "java": "apt install default-jdk-headless",
    "javac": "apt install default-jdk-headless",
    "mvn": "apt install maven",
    "grpcurl": "conda install -c conda-forge grpcurl",
    "ip": "apt install iproute2",
}
LONG_TESTS = "LIFTBRIDGE_TEST_LONG_SCENARIOS"
long_test = pytest.mark.skipif(
    not os.environ.get(LONG_TESTS), reason="it takes minutes: `make test-deploy` runs it"
)


def program(name):
    """The path of a program. Skips the test if there is none."""
    require_extended(name)
    beside = Path(sys.executable).with_name(name)
    found = str(beside) if beside.is_file() else shutil.which(name) or shutil.which(name, path="/usr/sbin")
    if found is None:
        pytest.skip(f"{name} is not installed: {FROM[name]}")
    return found


def require_root(*programs):
    """Skip the test unless it runs as root and has these programs."""
    if os.geteuid() != 0:
        pytest.skip("it needs root")
    for name in programs:
        program(name)


def run(name, *arguments, **options):
    """Run a program that may be missing to its end, and return what it has printed."""
    done = subprocess.run(
        [program(name), *map(str, arguments)],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
        **options,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout + done.stderr
