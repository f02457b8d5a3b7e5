package liftbridge;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.grpc.Metadata;
import io.grpc.Status;
import java.util.stream.IntStream;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;

/** The decisions that need no call. */
class RulesTest {
  @ParameterizedTest
  @CsvSource({
    "FAILED_PRECONDITION, NOT_LEADER, NOT_LEADER, WAIT",
    "NOT_FOUND, OF_A_NEWER_SERVER, OF_A_NEWER_SERVER, PERMANENT",
    "UNIMPLEMENTED, , UNIMPLEMENTED, RECONNECT"
  })
  void errorHasTheClassOfItsReasonOrCode(
      Status.Code code, String sent, String reason, ErrorClass expected) {
    var trailers = new Metadata();
    if (sent != null) {
      trailers.put(Call.key("liftbridge-reason"), sent);
    }
    var error =
        LiftbridgeException.of(code.toStatus().withDescription("why").asException(trailers));
    assertEquals(reason, error.reason());
    assertEquals(expected, error.errorClass());
    assertEquals("why", error.description());
  }

  @Test
  void refusedTokenIsRetriedOnlyForSomeTime() {
    var backoff = new Backoff(new HookCaller(null), "test");
    var refused = new LiftbridgeException(Reason.UNAUTHENTICATED, "expired", null);
    assertEquals(9, IntStream.range(0, 100).takeWhile(attempt -> backoff.retry(refused)).count());
    backoff.reset();
    assertTrue(backoff.retry(refused));
    assertFalse(backoff.retry(new LiftbridgeException(Reason.STREAM_DELETED, "gone", null)));
  }

  @Test
  void refusedTokenIsReportedAlthoughOneAddressIsDown() {
    var backoff = new Backoff(new HookCaller(null), "test");
    var refused = new LiftbridgeException(Reason.UNAUTHENTICATED, "wrong", null);
    var down = new LiftbridgeException(Reason.UNAVAILABLE, "connection refused", null);
    assertFalse(
        IntStream.range(0, 100).allMatch(attempt -> backoff.retry(refused) && backoff.retry(down)));
  }

  @ParameterizedTest
  @CsvSource({
    "10, 100000, 10000, 100, 235", // the example of the worker protocol
    "4, 100000, 5000000, 100, 4",
    "4, 100000, 0, 0, 4",
    "4, 100000, 1, 100, 10000",
    "4, 100000, 1, 1048576, 20"
  })
  void creditCoversTheRoundTrip(
      int concurrency, int roundTrip, int jobMicros, int jobBytes, int credit) {
    assertEquals(credit, Worker.credit(concurrency, roundTrip, jobMicros, jobBytes));
  }

  @Test
  void onlyALargeMessageGetsMoreTimeAfterSilentCalls() {
    assertEquals(10_000, Producer.patienceMs(9, 64 << 10));
    assertEquals(10_000, Producer.patienceMs(1, 1 << 20));
    assertEquals(40_000, Producer.patienceMs(9, 1 << 20));
  }
}
