"""Input formats for publishing, plain NATS publishing, and republishing of stored messages."""
