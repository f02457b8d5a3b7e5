"""The requests that change a stream."""
