package liftbridge;

import java.util.concurrent.Semaphore;
import java.util.concurrent.TimeUnit;

/**
 * Wakes the one thread that runs a loop. A signal that is raised before the thread waits is not
 * lost.
 */
final class Signal {
  private static final long TICK_MS = 100;
  private static final long ORIGIN = System.nanoTime();

  private final Semaphore raised = new Semaphore(0);

  /** Returns the milliseconds of a monotonic clock that starts at 0. */
  static long now() {
    return (System.nanoTime() - ORIGIN) / 1_000_000;
  }

  void raise() {
    if (raised.availablePermits() == 0) {
      raised.release();
    }
  }

  /**
   * Waits for the signal, but only briefly, so that the loop can check its deadlines without
   * timers.
   */
  void await() throws InterruptedException {
    raised.tryAcquire(TICK_MS, TimeUnit.MILLISECONDS);
  }
}
