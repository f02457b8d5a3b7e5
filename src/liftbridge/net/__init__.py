"""The server's networking: the poller, the connection class, the gRPC server and connections to NATS."""
