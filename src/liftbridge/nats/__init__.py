"""The NATS server that is installed with liftbridge. Connections to NATS are in `liftbridge.net.nats`."""
