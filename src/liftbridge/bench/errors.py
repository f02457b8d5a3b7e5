"""The error that ends a benchmark without a result."""


class BenchError(Exception):
    """The benchmark cannot be run, or its result cannot be trusted; the text says why and what to do."""
