package liftbridge;

import java.lang.System.Logger.Level;
import java.math.BigDecimal;
import java.util.concurrent.atomic.AtomicReference;

/**
 * Warns once of each call of a handler that does not return in time. A timer looks at what the
 * handler's thread is doing, so that this thread does not have to read the clock for each message.
 */
final class HandlerWatch {
  static final long DEFAULT_LIMIT_MS = 60_000;

  private final String owner;
  private final long limitMs;
  private final String advice;
  private final AtomicReference<Object> current = new AtomicReference<>();
  private Thread thread; // published by current

  // Only the timer uses these.
  private Object seen;
  private long warnAt;

  HandlerWatch(String owner, long limitMs, String advice) {
    this.owner = owner;
    this.limitMs = limitMs;
    this.advice = advice;
  }

  /** Takes an object that is new for each call, and whose text says what the call is about. */
  void begin(Object input) {
    thread = Thread.currentThread();
    current.setRelease(input);
  }

  void end() {
    current.setRelease(null);
  }

  void check() {
    Object input = current.get();
    if (input != seen) {
      seen = input;
      warnAt = Signal.now() + limitMs;
    } else if (input != null && Signal.now() >= warnAt) {
      warnAt = Long.MAX_VALUE;
      var where = new Throwable("the handler is here");
      where.setStackTrace(thread.getStackTrace());
      String seconds = BigDecimal.valueOf(limitMs, 3).stripTrailingZeros().toPlainString();
      Client.LOG.log(
          Level.WARNING,
          "%s, %s: the handler has not returned within %ss%s"
              .formatted(owner, input, seconds, advice),
          where);
    }
  }
}
