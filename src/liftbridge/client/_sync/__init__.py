"""The implementation of `liftbridge.client.sync`."""
