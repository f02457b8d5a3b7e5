"""Builds liftbridge-client from the source files of the full package.

setuptools takes no files from outside of a project, and symbolic links do not survive a checkout on Windows.
So this backend copies the project and the client's files into a temporary directory and runs setuptools
there. The files are `liftbridge.client`, the pytest fixture, and the shared modules that they import. A
source distribution has them already.

Tests: tests/system/packaging/test_client_distribution.py.
"""

from __future__ import annotations

import ast
import base64
import hashlib
import os
import shutil
import tempfile
import zipfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

PROJECT = Path(__file__).resolve().parent
PACKAGE = PROJECT.parent / "src" / "liftbridge"
SHARED = ("protocol", "proto", "util")


def imports_of(file: Path) -> Iterator[str]:
    """Yield the dotted names that a file imports anywhere; `from a import b` gives `a` and `a.b`."""
    for node in ast.walk(ast.parse(file.read_bytes())):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
            yield node.module
            yield from (f"{node.module}.{alias.name}" for alias in node.names)


def source_files() -> set[Path]:
    """Return the files of the distribution."""
    shared = {
        f"liftbridge.{name}.{file.stem}": file for name in SHARED for file in PACKAGE.glob(f"{name}/*.py")
    }
    pending = [*(PACKAGE / name / "__init__.py" for name in ("", *SHARED)), *PACKAGE.glob("client/**/*.py")]
    pending += [*PACKAGE.glob("testing/*.py"), *PACKAGE.parent.glob("pytest_liftbridge/*.py")]
    found: set[Path] = set()
    while pending:
        if (file := pending.pop()) not in found:
            found.add(file)
            pending += [shared[name] for name in imports_of(file) if name in shared]
    stubs = {stub for file in found if (stub := file.with_suffix(".pyi")).exists()}
    return found | stubs | {PACKAGE / "py.typed"}


@contextmanager
def _in_complete_project() -> Iterator[None]:
    if (PROJECT / "PKG-INFO").exists():  # a source distribution
        yield
        return
    if not PACKAGE.is_dir():
        raise SystemExit(f"{PACKAGE} is missing: build liftbridge-client in the whole repository")
    with tempfile.TemporaryDirectory() as directory:
        for name in ("pyproject.toml", "MANIFEST.in", "README.md", "build_backend.py", "../LICENSE"):
            shutil.copy(PROJECT / name, directory)
        for file in source_files():
            target = directory / file.relative_to(PROJECT.parent)
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(file, target)
        before = Path.cwd()
        os.chdir(directory)
        try:
            yield
        finally:
            os.chdir(before)


def build_wheel(wheel_directory: str, config_settings: Any = None, metadata_directory: Any = None) -> str:
    """The hook of PEP 517."""
    return _build("build_wheel", wheel_directory, config_settings)


def build_editable(wheel_directory: str, config_settings: Any = None, metadata_directory: Any = None) -> str:
    """The hook of PEP 660: the wheel's metadata, and a .pth file that names the sources."""
    sources = PROJECT / "src" if (PROJECT / "PKG-INFO").exists() else PACKAGE.parent
    path = Path(wheel_directory, build_wheel(wheel_directory, config_settings))
    with zipfile.ZipFile(path) as wheel:
        files = {name: wheel.read(name) for name in wheel.namelist() if ".dist-info/" in name}
    files["liftbridge_client.pth"] = os.fsencode(sources) + b"\n"
    record = next(name for name in files if name.endswith("/RECORD"))
    files[record] = "".join(
        f"{name},{'' if name == record else _hash(data)},\n" for name, data in files.items()
    ).encode()
    with zipfile.ZipFile(path, "w") as wheel:
        for name, data in files.items():
            wheel.writestr(name, data)
    return path.name


def _hash(data: bytes) -> str:
    return "sha256=" + base64.urlsafe_b64encode(hashlib.sha256(data).digest()).decode().rstrip("=")


def build_sdist(sdist_directory: str, config_settings: Any = None) -> str:
    """The hook of PEP 517."""
    return _build("build_sdist", sdist_directory, config_settings)


def _build(hook: str, directory: str, config_settings: Any) -> str:
    from setuptools import build_meta

    output = Path(directory).resolve()
    with _in_complete_project():
        return getattr(build_meta, hook)(str(output), config_settings)
