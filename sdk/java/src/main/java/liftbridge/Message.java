package liftbridge;

import com.google.protobuf.ByteString;
import java.math.BigDecimal;
import java.time.Duration;
import java.time.Instant;
import java.util.HashMap;
import java.util.Map;
import liftbridge.proto.BatchMessage;

/**
 * A message to publish. Its key chooses the partition, and an empty key means that it has none. A
 * key or value that is null is the same as an empty one. A message is immutable, so it copies the
 * arrays that it takes and returns.
 */
public final class Message {
  private static final long MAX_DELAY_MS = Duration.ofDays(3650).toMillis();

  final BatchMessage encoded;

  private Message(BatchMessage.Builder fields) {
    encoded = fields.build();
  }

  /** Returns a message without a key, whose value is encoded as UTF-8. */
  public static Message of(String value) {
    return of(null, value);
  }

  /** Returns a message without a key. */
  public static Message of(byte[] value) {
    return of(null, value);
  }

  /** Returns a message whose key and value are encoded as UTF-8. */
  public static Message of(String key, String value) {
    return new Message(BatchMessage.newBuilder().setKey(bytes(key)).setValue(bytes(value)));
  }

  /** Returns a message with a binary key and value. */
  public static Message of(byte[] key, byte[] value) {
    return new Message(BatchMessage.newBuilder().setKey(bytes(key)).setValue(bytes(value)));
  }

  /** Returns a copy with one more header, which is encoded as UTF-8. */
  public Message withHeader(String name, String text) {
    return new Message(encoded.toBuilder().putHeaders(name, bytes(text)));
  }

  /** Returns a copy with one more binary header. */
  public Message withHeader(String name, byte[] value) {
    return new Message(encoded.toBuilder().putHeaders(name, bytes(value)));
  }

  /** Returns a copy that workers get only this long after it is stored. Readers get it at once. */
  public Message withDelay(Duration delay) {
    Duration positive = delay.isNegative() ? Duration.ZERO : delay;
    return withHeader("Liftbridge-Delay", Units.millis("delay", positive, 0, MAX_DELAY_MS) + "ms");
  }

  /** Returns a copy that workers get only from this time on. */
  public Message withDeliveryTime(Instant time) {
    return withHeader(
        "Liftbridge-Deliver-At", BigDecimal.valueOf(Units.nanos(time), 9).toPlainString());
  }

  /** Returns a copy of the key. */
  public byte[] key() {
    return encoded.getKey().toByteArray();
  }

  /** Returns a copy of the value. */
  public byte[] value() {
    return encoded.getValue().toByteArray();
  }

  /** Returns a copy of the headers. */
  public Map<String, byte[]> headers() {
    return arrays(encoded.getHeadersMap());
  }

  static ByteString bytes(String text) {
    return text == null ? ByteString.EMPTY : ByteString.copyFromUtf8(text);
  }

  static ByteString bytes(byte[] array) {
    return array == null ? ByteString.EMPTY : ByteString.copyFrom(array);
  }

  static Map<String, byte[]> arrays(Map<String, ByteString> headers) {
    var copy = new HashMap<String, byte[]>();
    headers.forEach((name, value) -> copy.put(name, value.toByteArray()));
    return copy;
  }

  @Override
  public boolean equals(Object other) {
    return other instanceof Message message && encoded.equals(message.encoded);
  }

  @Override
  public int hashCode() {
    return encoded.hashCode();
  }

  @Override
  public String toString() {
    return "message of " + encoded.getValue().size() + " bytes";
  }
}
