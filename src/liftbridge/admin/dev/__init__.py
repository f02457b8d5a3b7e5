"""The local servers of `liftbridge dev`: their configuration, their NATS server, and their supervision."""
