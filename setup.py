"""Build the Cython extensions. The rest of the packaging configuration is in pyproject.toml."""

from __future__ import annotations

import multiprocessing
import os
import sys
from pathlib import Path

from Cython.Build import cythonize
from setuptools import Extension, setup

if sys.platform == "win32":
    raise SystemExit("liftbridge runs on Linux and macOS only; its log needs POSIX file calls")

# Assertions of the C core are part of the product, so NDEBUG is never defined for it. Debug information,
# which many Pythons ask for, would make the libraries four times larger and the build a quarter slower.
FLAGS = ["-O3", "-g0", "-UNDEBUG", "-fno-strict-aliasing", "-Wall", "-Wno-unused-function"]
if SANITIZERS := os.environ.get("LIFTBRIDGE_SANITIZE", ""):
    FLAGS = ["-O1", "-g", "-UNDEBUG", f"-fsanitize={SANITIZERS}"]
if "fuzzer" in SANITIZERS:
    FLAGS.append("-fno-sanitize=function")  # the preloaded library lacks this handler of newer clangs

NAMES = ["_log", "native._wire", "native._replication", "native._table", "bench._load"]
# Modules that also run uncompiled, in liftbridge-client. A file *.pxd beside each has its C types.
PYTHON_NAMES = ["client._publish.per_message"]
NAMES += PYTHON_NAMES
# For tests that need a build of their own: "all" or one extension, without optimization.
if only := os.environ.get("LIFTBRIDGE_QUICK_BUILD"):
    FLAGS[0] = "-O0"
    NAMES = NAMES if only == "all" else [only]

# Code that mostly calls the interpreter's own functions gains nothing from the slower levels of optimization.
LIGHT_FLAGS = ["-O1" if flag == "-O3" else flag for flag in FLAGS]

SHARED = sorted(path for kind in ("*.pxd", "*.pxi", "*.h") for path in Path("src/liftbridge").rglob(kind))
EXTENSIONS = [
    Extension(
        f"liftbridge.{name}",
        [f"src/liftbridge/{name.replace('.', '/')}.{'py' if name in PYTHON_NAMES else 'pyx'}"],
        include_dirs=["src/liftbridge"],
        extra_compile_args=LIGHT_FLAGS if name in ("native._replication", *PYTHON_NAMES) else FLAGS,
        # A fuzzing build gets its coverage hooks and sanitizers from a preloaded library instead.
        extra_link_args=FLAGS if SANITIZERS and "fuzzer" not in SANITIZERS else [],
        depends=[str(path) for path in SHARED],
    )
    for name in NAMES
]

CORES = os.cpu_count() or 1

setup(
    ext_modules=cythonize(
        EXTENSIONS,
        include_path=["src"],
        # A worker that is not forked would run this file again.
        nthreads=CORES if multiprocessing.get_start_method() == "fork" else 0,
        compiler_directives={"language_level": "3", "embedsignature": True, "warn.unused": True},
    ),
    options={"build_ext": {"parallel": CORES}},
)
