"""Build the source distribution and, from it, the wheel; try the wheel in a clean environment (`make wheel`).

The wheel is built from the source distribution, so one that misses a file does not pass. Then
`client_wheel.py` builds liftbridge-client and tries it against that wheel's server. All files end up in
dist/.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
import zipfile
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
DIST = ROOT / "dist"
TESTS = "tests/system/wheel"
IN_SDIST = (
    "src/liftbridge/_log.pyx",
    "src/liftbridge/native/_wire.pyx",
    "src/liftbridge/_log.pxd",
    "src/liftbridge/native/wire/nats.pxi",
    "src/liftbridge/native/shared/batch.h",
    "proto/api.proto",
    "proto/generate.py",
    "tests/conftest.py",
    "tests/log/disk/shim.c",
    "LICENSE",
)
IN_WHEEL = (
    r"liftbridge/_log\..*\.so",
    r"liftbridge/native/_wire\..*\.so",
    r"liftbridge/native/_replication\..*\.so",
    r"liftbridge/native/_table\..*\.so",
    r"liftbridge/bench/_load\..*\.so",
    r"liftbridge/_log\.pyi",
    r"liftbridge/_log\.pxd",
    r"liftbridge/py\.typed",
    r"liftbridge/proto/api_pb2\.pyi",
    r"liftbridge/proto/api_grpc\.py",
    r"liftbridge/console/static/app\.js",
    r"liftbridge/console/static/vendor/preact\.js",
    r"liftbridge/console/static/vendor/LICENSE\.preact",
    r"liftbridge-.*\.dist-info/licenses/LICENSE",
)
NOT_IN_WHEEL = re.compile(r".*\.(c|h|pyx|pxi|pyc)|liftbridge/native/.*\.pxd|tests/.*")


def build() -> tuple[Path, Path]:
    """Build both distributions into dist/; returns the paths of sdist and wheel."""
    for old in (*DIST.glob("liftbridge-*.tar.gz"), *DIST.glob("liftbridge-*.whl")):
        old.unlink()
    run(sys.executable, "-m", "build", "--outdir", DIST, ROOT)
    (sdist,), (wheel,) = DIST.glob("liftbridge-*.tar.gz"), DIST.glob("liftbridge-*.whl")
    return sdist, wheel


def check_contents(sdist: Path, wheel: Path) -> None:
    """End the program when a distribution lacks a file, or has one that it should not have."""
    with tarfile.open(sdist) as archive:
        in_sdist = {name.partition("/")[2] for name in archive.getnames()}
    missing = [name for name in IN_SDIST if name not in in_sdist]
    generated = sorted(
        name for name in in_sdist if name.endswith(".so") or (name.startswith("src/") and name.endswith(".c"))
    )
    if missing or generated:
        raise SystemExit(f"{sdist.name}: missing {missing}, not to be there {generated}; see MANIFEST.in")
    with zipfile.ZipFile(wheel) as archive:
        in_wheel = archive.namelist()
    missing = [form for form in IN_WHEEL if not any(re.fullmatch(form, name) for name in in_wheel)]
    unwanted = sorted(name for name in in_wheel if NOT_IN_WHEEL.fullmatch(name))
    if missing or unwanted:
        raise SystemExit(f"{wheel.name}: missing {missing}, not to be there {unwanted}; see pyproject.toml")


def try_wheel(wheel: Path, scratch: Path) -> None:
    """Install the wheel into an environment of its own, and test it as cibuildwheel does."""
    run(sys.executable, "-m", "venv", scratch / "env")
    python = scratch / "env" / "bin" / "python"
    run(python, "-m", "pip", "install", "--quiet", "--disable-pip-version-check", wheel, "pytest")
    shutil.copytree(ROOT / TESTS, scratch / TESTS)
    run(python, "-m", "pytest", TESTS, cwd=scratch)


def run(*command: str | Path, cwd: Path = ROOT) -> None:
    """Run a command to its end; ends the program when it fails."""
    print("+", *command, flush=True)
    done = subprocess.run(command, cwd=cwd, env=clean_environment(), timeout=1800)
    if done.returncode != 0:
        raise SystemExit(f"{command[0]} ended with status {done.returncode}")


def clean_environment() -> dict[str, str]:
    """The environment without what could lead a program to the sources instead of the wheel."""
    hidden = ("PYTHONPATH", "PYTHONHOME", "VIRTUAL_ENV")
    return {name: value for name, value in os.environ.items() if name not in hidden}


def main() -> None:
    """Build, check, try."""
    sdist, wheel = build()
    check_contents(sdist, wheel)
    scratch = Path(tempfile.mkdtemp(prefix="liftbridge-wheel-"))
    try:
        try_wheel(wheel, scratch)
        run(sys.executable, ROOT / ".ci" / "client_wheel.py", scratch / "env" / "bin" / "liftbridge")
    finally:
        shutil.rmtree(scratch)
    print(f"{sdist.name} and {wheel.name} are good: {DIST}")


if __name__ == "__main__":
    main()
