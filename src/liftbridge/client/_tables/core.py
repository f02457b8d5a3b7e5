"""The compiled part of tables, which the distribution liftbridge-client does not have.

Tests: tests/system/packaging/test_client_distribution.py.
"""

try:
    from liftbridge.native._table import FilterRules, Rows, Span, close_streams, stream_capsule
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(
        "client.table needs the full package liftbridge, because liftbridge-client has no compiled code: run "
        "`pip uninstall liftbridge-client`, then `pip install .` in the repository of Liftbridge",
        name=error.name,
    ) from None

__all__ = ["FilterRules", "Rows", "Span", "close_streams", "stream_capsule"]
