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
