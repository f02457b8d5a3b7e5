"""A missing commit of a released version skips a test, except in a clone in CI."""

import shutil
import subprocess

import pytest
import released
import suites

pytestmark = pytest.mark.skipif(shutil.which("git") is None, reason="there is no git")
OUTCOMES = (pytest.skip.Exception, pytest.fail.Exception)


def git(directory, *words):
    settings = ["-c", "user.name=test", "-c", "user.email=test@example.org", "-c", "commit.gpgsign=false"]
    return subprocess.check_output(["git", "-C", directory, *settings, *words], text=True).strip()


@pytest.fixture
def release(tmp_path, monkeypatch):
    """The older of two commits in `complete`. The clone `shallow` lacks it, and `sdist` is no repository."""
    monkeypatch.setattr(suites, "selected", None)
    git(tmp_path, "init", "--quiet", "complete")
    complete = tmp_path / "complete"
    for title in ("released", "later"):
        git(complete, "commit", "--quiet", "--allow-empty", "--message", title)
    git(tmp_path, "clone", "--quiet", "--depth=1", complete.as_uri(), "shallow")
    (tmp_path / "sdist").mkdir()
    return git(complete, "rev-parse", "HEAD^")


@pytest.mark.parametrize(
    ("checkout", "ci", "outcome"),
    [
        ("shallow", "true", pytest.fail.Exception),
        ("shallow", "", pytest.skip.Exception),
        ("sdist", "true", pytest.skip.Exception),
        ("sdist", "", pytest.skip.Exception),
    ],
)
def test_missing_commit_fails_only_in_a_clone_in_ci(tmp_path, monkeypatch, release, checkout, ci, outcome):
    monkeypatch.setattr(released, "ROOT", tmp_path / checkout)
    monkeypatch.setenv("CI", ci)
    with pytest.raises(OUTCOMES, match=release) as raised:
        released.environment(release)
    assert raised.type is outcome


def test_commit_is_found_in_a_clone_with_history(tmp_path, monkeypatch, release):
    monkeypatch.setattr(released, "ROOT", tmp_path / "complete")
    monkeypatch.setenv("CI", "true")
    released.require_commit(release)
