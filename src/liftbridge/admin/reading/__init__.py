"""Helpers for reading streams: subscriptions, merging by time, and the activity stream."""
