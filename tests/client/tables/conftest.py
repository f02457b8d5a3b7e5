"""The readers of tables. They are fixtures, because importing them would slow down every collection."""

import signal

import pytest


@pytest.fixture(scope="session")
def polars():
    import polars

    # Polars installs a handler for Ctrl-C when it is imported. Other tests in this process need Python's.
    signal.signal(signal.SIGINT, signal.getsignal(signal.SIGINT))
    return polars


@pytest.fixture(scope="session")
def duckdb():
    import duckdb

    return duckdb
