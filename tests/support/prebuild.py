"""Fills the build cache before `make test-all` starts the extended suite.

Beside the tests, a build would take several times as long, and would starve their servers. A failed build is
only reported, so that the tests that do not need it still run.
"""

import os
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import client_builds
import pytest
import released

# Later steps begin with a copy of the library, so all libraries come first.
LIBRARY_STEPS = {
    "the library": client_builds.library,
    "the examples": client_builds.example,
    "the planted bugs": client_builds.planted_libraries,
    "the program of the README": client_builds.readme_project,
    "the checks of the library": client_builds.check_library,
}
BUILDS = {
    f"release {released.VERSION}": released.environment,
    **{
        f"{name} in {language}": partial(step, language)
        for name, step in LIBRARY_STEPS.items()
        for language in client_builds.LANGUAGES
    },
    "python-liftbridge": client_builds.python_liftbridge,
    "the tests of gufo-liftbridge": client_builds.gufo_tests,
    "nats-server 2.10": client_builds.nats_without_traces,
    "the nats.go publisher": client_builds.nats_go,
}


def main():
    print("Preparing the previous release and other clients, which takes minutes the first time", flush=True)
    with ThreadPoolExecutor(os.cpu_count()) as pool:
        for name, build in [(name, pool.submit(each)) for name, each in BUILDS.items()]:
            error = build.exception()
            if error is not None and not isinstance(error, pytest.skip.Exception):
                print(f"warning: cannot build {name}: {error}", file=sys.stderr)


if __name__ == "__main__":
    main()
