package liftbridge;

import java.lang.System.Logger.Level;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;

/** Something that runs in a daemon thread of its own, until it is closed or fails. */
public abstract sealed class Task implements AutoCloseable
    permits Producer, Subscription, Member, Worker {
  final Client client;
  final String name;
  final Signal signal = new Signal();
  volatile boolean stopping;
  private final CompletableFuture<Void> done = new CompletableFuture<>();
  private final Thread thread;

  Task(Client client, String name) {
    this.client = client;
    this.name = name;
    thread = newThread(this::runAndReport);
  }

  abstract void run() throws Exception;

  final Thread newThread(Runnable body) {
    var created = new Thread(body, "liftbridge " + name);
    created.setDaemon(true);
    return created;
  }

  final void launch() {
    client.register(this);
    thread.start();
  }

  boolean inOwnThread() {
    return Thread.currentThread() == thread;
  }

  private void runAndReport() {
    try {
      run();
      done.complete(null);
    } catch (Throwable error) {
      Client.LOG.log(Level.ERROR, name + " has failed", error);
      done.completeExceptionally(error);
    } finally {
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
   * Finishes the work that has begun, and ends the task. It waits for that, unless a handler of
   * this task calls it or the caller is interrupted. Only {@link #done} reports a failure of the
   * task.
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
    if (!inOwnThread()) {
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
