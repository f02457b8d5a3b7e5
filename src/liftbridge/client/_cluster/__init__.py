"""The operator API, `client.cluster`."""
