"""The previous release of the server, built from the history of this repository.

It is built once per interpreter (`build_cache.py`). A server runs it with `environment()`, on the interpreter
and the packages of the tests. Tests build no earlier release, but open their data (`frozen.py`). Benchmarks,
and the program that freezes that data, can build any commit.
"""

from __future__ import annotations

import compileall
import io
import os
import shutil
import subprocess
import sys
import sysconfig
import tarfile
from functools import partial
from pathlib import Path

import pytest
from build_cache import cached
from suites import require_extended
from waiting import until

ROOT = Path(__file__).parents[2]
# The release from which servers can be upgraded one at a time, and to which they can go back.
VERSION = "0.9.0"
LATEST = "a6aa69d"
# Read at import, because `prebuild.py` has threads and `sysconfig` returns None while another one loads it.
_ABI = sysconfig.get_config_var("SOABI")


def environment(commit: str = LATEST, *, optimized: bool = False) -> dict[str, str]:
    """What makes a server run the version of a commit, which is built if it has not been.

    Tests use builds without the compiler's optimization, which are ready sooner but useless for benchmarks.
    Without that commit, the test is skipped or fails (`require_commit`).
    """
    require_extended("a released version")
    require_commit(commit)
    name = f"released/{commit}-{_ABI}{'-optimized' if optimized else ''}"
    target = cached(name, partial(_build, commit, optimized))
    return {"PYTHONPATH": str(target / "src")}


def require_commit(commit: str) -> None:
    """Skip the test if a commit is missing, as in a source distribution or a shallow clone.

    Where the variable CI is set, a clone that lacks the commit fails the test, because a run without the
    previous release would otherwise pass unnoticed.
    """
    if not (ROOT / ".git").exists():
        pytest.skip(f"there is no repository to take commit {commit} from")
    known = ["git", "-C", str(ROOT), "cat-file", "-e", f"{commit}^{{commit}}"]
    if subprocess.run(known, capture_output=True, check=False).returncode:
        reason = f"this clone lacks commit {commit}; get the history with `git fetch --unshallow`"
        if os.environ.get("CI"):
            pytest.fail(reason, pytrace=False)
        pytest.skip(reason)


def stored_files(server) -> dict[Path, bytes]:
    """Return the content of a server's data directory, without the files that belong to its process."""
    paths = (path for path in server.data_dir.rglob("*") if path.is_file())
    own = (server.data_dir / "lock", server.data_dir / "nats")
    return {path: path.read_bytes() for path in paths if not any(map(path.is_relative_to, own))}


def assert_refuses(server) -> None:
    """The previous release does not start on the directory of a stopped server, and changes no data."""
    before, first_line = stored_files(server), len(server.lines)
    server.environment = environment()
    server.spawn()
    assert server.wait_end() != 0
    until(lambda: "Nothing was changed; start liftbridge" in "".join(server.lines[first_line:]))
    assert stored_files(server) == before


def _build(commit: str, optimized: bool, target: Path) -> None:
    for leftover in ("src", "build"):  # of an interrupted build
        shutil.rmtree(target / leftover, ignore_errors=True)
    files = ("src", "setup.py", "pyproject.toml", "README.md")
    packed = subprocess.run(
        ["git", "-C", str(ROOT), "archive", commit, *files], capture_output=True, check=True
    ).stdout
    with tarfile.open(fileobj=io.BytesIO(packed)) as archive:
        # Python 3.12 warns without a filter, and earlier versions may have none.
        archive.extraction_filter = getattr(tarfile, "data_filter", None)
        archive.extractall(target)
    wire = "native._wire" if (target / "src/liftbridge/native/_wire.pyx").exists() else "_wire"
    extensions = ["_log", wire]
    if (target / "src/liftbridge/native/_replication.pyx").exists():
        extensions += ["native._replication", "native._table"]  # which servers and clients need since 0.7.0
    for extension in [""] if optimized else extensions:  # an empty name selects the ordinary build
        subprocess.run(
            [sys.executable, "setup.py", "--quiet", "build_ext", "--inplace"],
            cwd=target,
            env={**os.environ, "LIFTBRIDGE_QUICK_BUILD": extension},
            check=True,
            capture_output=True,
        )
    shutil.rmtree(target / "build")
    compileall.compile_dir(target / "src", quiet=1)
    _check_imports(target, {"PYTHONPATH": str(target / "src")})


def _check_imports(target: Path, environment: dict[str, str]) -> None:
    """A server with this environment must run that version, not the one of today."""
    code = "import liftbridge._log; print(liftbridge._log.__file__)"
    command = [sys.executable, "-c", code]
    done = subprocess.run(
        command, env={**os.environ, **environment}, capture_output=True, check=True, text=True
    )
    assert Path(done.stdout.strip()).is_relative_to(target), f"{done.stdout.strip()} was imported"
