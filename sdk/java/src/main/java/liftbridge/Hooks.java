package liftbridge;

import java.time.Duration;
import java.util.function.BiConsumer;

/**
 * Connects a client to metrics and tracing. Override the methods that you need. They are called
 * from many threads, and must neither block nor use the client. Their exceptions are only logged.
 */
public interface Hooks {
  /**
   * Reports a request of a producer, or an append, that has its result.
   *
   * @param duration the time since the request was first sent
   * @param error the failure of one of its messages, or null
   */
  default void published(
      String stream, int messages, long bytes, Duration duration, LiftbridgeException error) {}

  /**
   * Reports a call of a handler, before the result of {@link #enter} is closed.
   *
   * @param error what the handler has thrown, or null
   */
  default void handled(
      String stream, int partition, int messages, Duration duration, Throwable error) {}

  /** Reports that a call has failed and will be made again. */
  default void retrying(String what, LiftbridgeException error) {}

  /** Sets headers of an outgoing message. It runs in the thread that sends the message. */
  default void inject(BiConsumer<String, String> headers) {}

  /**
   * Runs in a handler's thread before the handler, with the first of its messages.
   *
   * @return what to close after the handler, such as the scope of a trace context, or null
   */
  default AutoCloseable enter(StoredMessage message) {
    return null;
  }
}
