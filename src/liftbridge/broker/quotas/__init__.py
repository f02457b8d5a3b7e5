"""Quotas, which limit the publish and read rates of each client and the publish rate of each stream."""
