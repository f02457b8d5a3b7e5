package liftbridge;

import java.time.Duration;
import java.time.Instant;
import java.time.temporal.ChronoUnit;

/** Converts times to the numbers of the protocol. */
final class Units {
  private static final Instant LATEST = Instant.ofEpochSecond(0, Long.MAX_VALUE);

  private Units() {}

  /** Returns the nanoseconds since 1970. Earlier times count as 0. */
  static long nanos(Instant time) {
    if (time.isAfter(LATEST)) {
      throw new IllegalArgumentException("a time must be before the year 2262, not " + time);
    }
    return time.isBefore(Instant.EPOCH) ? 0 : ChronoUnit.NANOS.between(Instant.EPOCH, time);
  }

  /** Rounds up, because 0 often means that there is no limit. */
  static long millis(String name, Duration duration, long least, long most) {
    if (duration.isNegative()
        || duration.compareTo(Duration.ofMillis(most)) > 0
        || (duration.isZero() && least > 0)) {
      throw new IllegalArgumentException(
          "%s must be between %d and %d ms, not %s".formatted(name, least, most, duration));
    }
    return duration.plusNanos(999_999).toMillis();
  }
}
