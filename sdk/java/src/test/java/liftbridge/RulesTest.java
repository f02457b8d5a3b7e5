package liftbridge;

import static org.junit.jupiter.api.Assertions.assertArrayEquals;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.grpc.Metadata;
import io.grpc.Status;
import java.io.ByteArrayOutputStream;
import java.io.IOException;
import java.util.Random;
import java.util.stream.IntStream;
import liftbridge.proto.BatchMessage;
import liftbridge.proto.PublishBatchRequest;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;
import org.junit.jupiter.params.provider.ValueSource;

/** The decisions that need no call. */
class RulesTest {
  @ParameterizedTest
  @ValueSource(ints = {0, 1, 122, 123, 127, 128, 16_383, 16_384, 1 << 21})
  void messageIsEncodedAsTheGeneratedCodeDoesIt(int size) throws IOException {
    byte[] value = new byte[size];
    new Random(size).nextBytes(value);
    var plain = BatchMessage.newBuilder().setValue(Message.bytes(value));
    var keyed = plain.clone().setKey(Message.bytes("k"));
    var headed = keyed.clone().putHeaders("h", Message.bytes("new"));
    var expected = PublishBatchRequest.newBuilder();
    expected.addMessages(plain).addMessages(keyed).addMessages(headed);
    var message = Message.of(new byte[] {'k'}, value);
    var replaced = message.withHeader("h", "old").withHeader("h", "new");
    byte[][] parts = {Message.of(value).encoded, {}, message.encoded, replaced.encoded};
    var request = new EncodedRequest(parts);
    assertEquals(expected.build().getSerializedSize(), request.available());
    var sent = new ByteArrayOutputStream();
    sent.write(request.readNBytes(3));
    request.drainTo(sent);
    assertEquals(-1, request.read());
    assertArrayEquals(expected.build().toByteArray(), sent.toByteArray());
    assertArrayEquals(value, message.value());
  }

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
