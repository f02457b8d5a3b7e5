package liftbridge;

import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.HashMap;
import java.util.concurrent.Callable;

/** Calls a program's hooks, if it has any, so that their failures cannot affect a message. */
final class HookCaller {
  /** Code of the program. */
  @FunctionalInterface
  interface Action {
    void run() throws Exception;
  }

  private final Hooks hooks;

  HookCaller(Hooks hooks) {
    this.hooks = hooks;
  }

  boolean present() {
    return hooks != null;
  }

  private static <T> T ask(Callable<T> hook) {
    try {
      return hook.call();
    } catch (Exception error) {
      Client.LOG.log(Level.WARNING, "a hook has failed", error);
      return null;
    }
  }

  private void tell(Action hook) {
    if (hooks != null) {
      ask(
          () -> {
            hook.run();
            return null;
          });
    }
  }

  private static Duration since(long nanos) {
    return Duration.ofNanos(System.nanoTime() - nanos);
  }

  void published(
      String stream, int messages, long bytes, long sentNanos, LiftbridgeException error) {
    tell(() -> hooks.published(stream, messages, bytes, since(sentNanos), error));
  }

  void retrying(String what, LiftbridgeException error) {
    tell(() -> hooks.retrying(what, error));
  }

  /** Returns the message with the headers of the caller's context. */
  Message inject(Message message) {
    if (hooks == null) {
      return message;
    }
    var headers = new HashMap<String, String>();
    tell(() -> hooks.inject(headers::put));
    for (var header : headers.entrySet()) {
      message = message.withHeader(header.getKey(), header.getValue());
    }
    return message;
  }

  /** Runs a handler for {@code count} messages, which begin with {@code first}. */
  void handle(StoredMessage first, int count, Action handler) throws Exception {
    if (hooks == null) {
      handler.run();
      return;
    }
    AutoCloseable scope = ask(() -> hooks.enter(first));
    long began = System.nanoTime();
    Throwable failure = null;
    try {
      handler.run();
    } catch (Throwable error) {
      failure = error;
      throw error;
    } finally {
      Throwable error = failure;
      tell(() -> hooks.handled(first.stream(), first.partition(), count, since(began), error));
      if (scope != null) {
        tell(scope::close);
      }
    }
  }
}
