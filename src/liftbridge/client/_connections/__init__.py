"""Connections to servers, and the choice of a server for each call."""
