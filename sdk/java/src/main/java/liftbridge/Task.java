package liftbridge;

import java.lang.System.Logger.Level;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.ScheduledThreadPoolExecutor;
import java.util.concurrent.TimeUnit;

/** Something that runs in a daemon thread of its own, until it is closed or fails. */
public abstract sealed class Task implements AutoCloseable
    permits Producer, Subscription, Member, Worker {
  private static final long WATCH_MS = 250;
  private static final ScheduledThreadPoolExecutor TIMER =
      new ScheduledThreadPoolExecutor(1, body -> daemon("timer", body));

  static {
    TIMER.setKeepAliveTime(1, TimeUnit.SECONDS);
    TIMER.allowCoreThreadTimeOut(true); // so that no thread remains after the last task
  }

  final Client client;
  final String name;
  final Signal signal = new Signal();
  volatile boolean stopping;
  private final CompletableFuture<Void> done = new CompletableFuture<>();
  private final List<HandlerWatch> watches = new ArrayList<>();
  private final Thread thread;

  Task(Client client, String name) {
    this.client = client;
    this.name = name;
    thread = daemon(name, this::runAndReport);
  }

  abstract void run() throws Throwable;

  static Thread daemon(String name, Runnable body) {
    var created = new Thread(body, "liftbridge " + name);
    created.setDaemon(true);
    return created;
  }

  /** Returns a watch for one thread that runs the handler. Call it before {@link #launch}. */
  final HandlerWatch watch(long limitMs, String advice) {
    var watch = new HandlerWatch(name, limitMs, advice);
    watches.add(watch);
    return watch;
  }

  final void launch() {
    client.register(this);
    thread.start();
  }

  boolean inOwnThread() {
    return Thread.currentThread() == thread;
  }

  private void runAndReport() {
    var watching =
        TIMER.scheduleWithFixedDelay(
            () -> watches.forEach(HandlerWatch::check), 0, WATCH_MS, TimeUnit.MILLISECONDS);
    try {
      run();
      done.complete(null);
    } catch (Throwable error) {
      Client.LOG.log(Level.ERROR, name + " has failed", error);
      done.completeExceptionally(error);
    } finally {
      watching.cancel(false);
      client.unregister(this);
    }
  }

  /**
   * Returns a future that completes after {@link #close}, or fails with the error that has ended
   * the task.
   */
  public final CompletableFuture<Void> done() {
    return done.copy();
  }

  final void stop() {
    stopping = true;
    signal.raise();
  }

  /**
   * Finishes the work that has begun, and ends the task. It waits for that, unless the caller is
   * interrupted, or is a handler of the same client that closes a subscription, a member or a
   * worker. Only {@link #done} reports a failure of the task.
   *
   * @throws LiftbridgeException if a message of {@link Producer#enqueue} has failed since the last
   *     flush
   */
  @Override
  public final void close() {
    stopAndWait();
    throwUnobserved();
  }

  /** Throws a failure that has no future to report it, and forgets it. */
  void throwUnobserved() {}

  final void stopAndWait() {
    stop();
    // Two handlers that close each other's tasks must not wait for each other.
    if (!(this instanceof Producer ? inOwnThread() : client.inOwnThread())) {
      try {
        done.get(); // the thread may still run an action of done() that waits for us
      } catch (ExecutionException reported) {
        // The failure is logged, and done() has it.
      } catch (InterruptedException interrupted) {
        Thread.currentThread().interrupt();
      }
    }
  }
}
