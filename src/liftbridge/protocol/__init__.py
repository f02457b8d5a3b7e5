"""Definitions that client and server share: framing, error reasons, filters, settings and credentials."""
