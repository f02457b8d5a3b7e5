"""The metadata of the cluster: operations, and the pure state machine that applies them."""
