"""The workflows of GitHub, checked by its linters."""

import re

import pytest
import yaml
from deploy_tools import DEPLOY, run

WORKFLOWS = DEPLOY.parent / ".github" / "workflows"
FILES = sorted(WORKFLOWS.glob("*.yml"))


def test_workflows_are_valid():
    run("actionlint", *FILES)


def test_workflows_are_safe():
    """No injected text, no credentials in artifacts, no actions that change unnoticed."""
    run("zizmor", "--offline", "--min-severity", "medium", WORKFLOWS)


@pytest.mark.parametrize("file", FILES, ids=lambda file: file.stem)
def test_rights_are_given_to_single_jobs(file):
    """A workflow may read the repository; whatever publishes has its own rights."""
    workflow = yaml.safe_load(file.read_text())
    assert workflow["permissions"] == {"contents": "read"}


def test_make_targets_exist():
    targets = set(re.findall(r"^([a-z][a-z-]*):", (DEPLOY.parent / "Makefile").read_text(), re.MULTILINE))
    used = {name for file in FILES for name in re.findall(r"run: make ([a-z-]+)", file.read_text())}
    assert used and used <= targets


def test_jobs_that_run_the_suite_clone_the_history():
    """The tests of released versions build them from their commits."""
    depths = {}
    for file in FILES:
        for name, job in yaml.safe_load(file.read_text())["jobs"].items():
            steps = job.get("steps", [])
            if any(re.search(r"pytest|make test", step.get("run", "")) for step in steps):
                (checkout,) = (step for step in steps if step.get("uses", "").startswith("actions/checkout"))
                depths[file.stem, name] = checkout["with"].get("fetch-depth")
    assert set(depths.values()) == {0}, depths
