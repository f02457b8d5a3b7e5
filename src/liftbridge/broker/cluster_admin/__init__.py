"""The requests of operators that move leaderships and replicas."""
