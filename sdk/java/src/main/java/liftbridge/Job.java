package liftbridge;

/**
 * A message of a queue. Its {@code delivery} is 1 at first, and increases each time that a worker
 * has started it.
 */
public record Job(StoredMessage message, int delivery) {}
