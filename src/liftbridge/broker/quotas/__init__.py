"""Quotas: how much each client may publish and read, and each stream may take, per second."""
