"""What client and server must agree on: framing, error reasons, stream settings and credentials."""
