package liftbridge;

import java.lang.System.Logger.Level;
import java.util.Set;
import java.util.concurrent.ThreadLocalRandom;

/** Decides whether and when a call that has ended is made again. */
final class Backoff {
  private static final long MIN_DELAY_MS = 100;
  private static final long MAX_DELAY_MS = 2_000;
  private static final int MAX_REFUSED_TOKENS = 10; // which takes about ten seconds

  private final HookCaller hooks;
  private final String owner;
  private final Set<Reason> alsoRetried;
  private long delay = MIN_DELAY_MS;
  private long dueAt;
  private int refusedTokens;

  Backoff(HookCaller hooks, String owner, Reason... alsoRetried) {
    this.hooks = hooks;
    this.owner = owner;
    this.alsoRetried = Set.of(alsoRetried);
  }

  /** Notes that a server has responded. */
  void reset() {
    delay = MIN_DELAY_MS;
    refusedTokens = 0;
  }

  /** Schedules the next attempt, and returns false if the error has to be reported instead. */
  boolean retry(LiftbridgeException error) {
    // Other errors do not restart the count, because one of the addresses may be down.
    if ((error.is(Reason.UNAUTHENTICATED) && ++refusedTokens >= MAX_REFUSED_TOKENS)
        || (error.errorClass() == ErrorClass.PERMANENT
            && alsoRetried.stream().noneMatch(error::is))) {
      return false;
    }
    Level level = delay == MIN_DELAY_MS || delay == MAX_DELAY_MS ? Level.WARNING : Level.DEBUG;
    Client.LOG.log(level, () -> owner + " retries after " + error.getMessage());
    hooks.retrying(owner, error);
    dueAt = Signal.now() + ThreadLocalRandom.current().nextLong(delay / 2, delay);
    delay = Math.min(2 * delay, MAX_DELAY_MS);
    return true;
  }

  boolean due() {
    return Signal.now() >= dueAt;
  }
}
