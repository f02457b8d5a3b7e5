package liftbridge;

/** The position at which a published message is committed. */
public record Ack(int partition, long offset) {}
