package liftbridge;

import io.grpc.Metadata;
import io.grpc.Status;
import io.grpc.StatusException;
import java.util.Set;

/** The retries that {@link Producer} and {@link Member} need. Copy this file together with them. */
public final class Retry {
  // The reasons whose class is wait or reconnect, and ABORTED, after which a new call starts over. An error without a
  // reason comes from the network or from a proxy.
  private static final Set<String> TEMPORARY = Set.of("", "CANCELLED", "UNKNOWN", "DEADLINE_EXCEEDED",
      "RESOURCE_EXHAUSTED", "ABORTED", "INTERNAL", "UNAVAILABLE", "NOT_LEADER", "NO_CONTROLLER", "READ_QUOTA_EXCEEDED",
      "WRONG_GROUP_EPOCH", "NOT_COORDINATOR", "PUBLISH_AGAIN", "EARLIER_MESSAGES_MISSING", "OUTCOME_UNKNOWN",
      "NATS_UNAVAILABLE");
  private static final Metadata.Key<String> REASON =
      Metadata.Key.of("liftbridge-reason", Metadata.ASCII_STRING_MARSHALLER);
  private static final long MIN_DELAY_MS = 100;
  private static final long MAX_DELAY_MS = 2000;

  public interface Attempt {
    void run() throws StatusException, InterruptedException;
  }

  private Retry() {}

  /** Runs an attempt until it succeeds, fails for good, or the thread is interrupted. */
  public static void run(Attempt attempt) throws StatusException, InterruptedException {
    for (long delay = MIN_DELAY_MS; ; delay = Math.min(2 * delay, MAX_DELAY_MS)) {
      long began = nowMs();
      try {
        attempt.run();
        return;
      } catch (StatusException error) {
        if (nowMs() - began > MAX_DELAY_MS) {
          delay = MIN_DELAY_MS;
        }
        String reason = reason(error);
        boolean mayHaveNewToken = reason.equals("UNAUTHENTICATED") && delay < MAX_DELAY_MS; // from CallCredentials
        if (!TEMPORARY.contains(reason) && !mayHaveNewToken) {
          throw error;
        }
        System.err.println("retrying: " + error.getMessage());
        Thread.sleep(delay);
      }
    }
  }

  /** Returns why a call has failed, such as STREAM_NOT_FOUND, or "" if no server has given a reason. */
  public static String reason(StatusException error) {
    Metadata trailers = error.getTrailers();
    return trailers != null && trailers.containsKey(REASON) ? trailers.get(REASON) : "";
  }

  static StatusException asStatusException(Throwable error) {
    return Status.fromThrowable(error).asException(Status.trailersFromThrowable(error));
  }

  static long nowMs() {
    return System.nanoTime() / 1_000_000;
  }
}
