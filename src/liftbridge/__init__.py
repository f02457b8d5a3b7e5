"""Durable, replicated log streams for NATS: a Liftbridge-compatible server."""

__version__ = "0.10.0"
